//! The objects of the backups, in a directory or a bucket.
//!
//! Invariants, which make locks unnecessary:
//! * An object is written once, under a random name, and appears whole or not at all.
//! * Only `save` takes the start of a listing for the newest points, and it checks that afterwards.
//! * A point is written after the objects that it refers to, and deleted before those objects.

pub(crate) mod directory;
pub(crate) mod envelope;
pub(crate) mod names;
mod s3;

use crate::error::{Error, Result};
use crate::point::{Part, Point, check_parts};
use envelope::Key;
use jetstream_util::time::Timestamp;
use names::{Chain, Kind, PointName};
use std::cell::Cell;
use std::cmp::Reverse;
use std::path::Path;
use std::time::Duration;

/// A full segment plus one message of the largest size.
const MAX_OBJECT_BYTES: usize = 80 << 20;
/// The maximum number of names in one folder.
const MAX_LISTED: usize = 2_000_000;

/// A directory or a bucket. Names are relative to the repository, with slashes between folders.
pub(crate) trait Storage {
    /// Stores an object durably and atomically.
    fn put(&self, object: &str, bytes: &[u8]) -> Result<()>;

    /// Reads an object; `None` only if the object is known not to exist.
    fn get(&self, object: &str) -> Result<Option<Vec<u8>>>;

    /// Whether an object exists, without reading all of it.
    fn contains(&self, object: &str) -> Result<bool>;

    /// Deletes an object, unless the object is gone already.
    fn delete(&self, object: &str) -> Result<()>;

    /// Lists all objects and folders in a folder, in ascending order.
    fn list(&self, folder: &str) -> Result<Vec<String>>;

    /// Returns the start of [`Storage::list`], if that is cheaper than all of it. A bucket that
    /// only seems to list in order may return other names.
    fn list_first(&self, folder: &str) -> Result<Vec<String>> {
        self.list(folder)
    }

    /// Makes the deletions in a folder durable, and removes the folder if it is empty.
    fn finish_deleting(&self, folder: &str) -> Result<()>;

    /// If a deletion since the last call has freed no space, returns the bytes that deleted objects
    /// still take below `folder`.
    fn take_kept_bytes(&self, _folder: &str) -> Option<Result<u64>> {
        None
    }
}

pub(crate) struct Repository {
    pub storage: Box<dyn Storage>,
    key: Option<Key>,
    read_bytes: Cell<u64>,
    written_bytes: Cell<u64>,
}

impl Repository {
    /// Opens a directory, or `s3://BUCKET/PREFIX`.
    pub(crate) fn open(location: &str, key: Option<&Path>, timeout: Duration) -> Result<Self> {
        let storage: Box<dyn Storage> = match location.split_once("://") {
            Some(("s3", bucket)) => Box::new(s3::S3::open(bucket, timeout)?),
            None if resembles_url(location) => {
                return Err(Error::Refused(format!(
                    "write a bucket like s3://BUCKET/PREFIX, or a directory of this name like ./{location}"
                )));
            }
            None if !location.is_empty() => Box::new(directory::Directory(location.into())),
            _ => {
                return Err(Error::Refused(
                    "a repository is a directory or s3://BUCKET/PREFIX".into(),
                ));
            }
        };
        Ok(Repository::new(storage, key.map(Key::read).transpose()?))
    }

    pub(crate) fn new(storage: Box<dyn Storage>, key: Option<Key>) -> Repository {
        Repository { storage, key, read_bytes: Cell::new(0), written_bytes: Cell::new(0) }
    }

    /// The bytes of the objects that were read and written since the last call.
    pub(crate) fn take_traffic(&self) -> (u64, u64) {
        (self.read_bytes.take(), self.written_bytes.take())
    }

    pub(crate) fn write(&self, object: &str, content: &[u8]) -> Result<()> {
        let bytes = envelope::seal(self.key.as_ref(), object, content)?;
        if bytes.len() > MAX_OBJECT_BYTES {
            return Err(Error::Refused(format!("object {object} would be too large")));
        }
        self.written_bytes.update(|sum| sum + bytes.len() as u64);
        self.storage.put(object, &bytes)
    }

    pub(crate) fn read(&self, object: &str) -> Result<Vec<u8>> {
        let bytes = self.storage.get(object)?;
        let bytes = bytes.ok_or_else(|| Error::damaged(object, "it is missing"))?;
        self.read_bytes.update(|sum| sum + bytes.len() as u64);
        envelope::open_checked(self.key.as_ref(), object, bytes)
    }

    pub(crate) fn read_point(&self, name: &PointName) -> Result<Point> {
        let point = Point::decode(&self.read(&name.object)?);
        let point = point.map_err(|error| Error::damaged(&name.object, error))?;
        let folder = name.object.split('/').next();
        if folder != Some(&names::stream_folder(point.stream()))
            || point.live.count() != name.messages
            || point.defect.is_some() != (name.kind == Kind::Incomplete)
        {
            return Err(Error::damaged(&name.object, "its content does not match its name"));
        }
        Ok(point)
    }

    /// The folders of all streams.
    pub(crate) fn stream_folders(&self) -> Result<Vec<String>> {
        let mut folders = self.storage.list("")?;
        folders.retain(|folder| names::readable_stream(folder).is_some());
        Ok(folders)
    }

    /// The chains of a stream, newest first.
    pub(crate) fn chains(&self, stream_folder: &str) -> Result<Vec<Chain>> {
        let names = self.storage.list(stream_folder)?;
        Ok(names.iter().filter_map(|name| Chain::parse(stream_folder, name)).collect())
    }

    /// All points of a chain, newest first.
    pub(crate) fn points(&self, chain: &Chain) -> Result<Vec<PointName>> {
        let names = self.storage.list(&chain.points_folder())?;
        Ok(names.iter().filter_map(|name| PointName::parse(chain, name)).collect())
    }

    /// The newest point of a chain, from the start of a listing. A chain has thousands of points.
    pub(crate) fn newest_point(&self, chain: &Chain) -> Result<Option<PointName>> {
        let names = self.storage.list_first(&chain.points_folder())?;
        match names.iter().find_map(|name| PointName::parse(chain, name)) {
            None if !names.is_empty() => Ok(self.points(chain)?.into_iter().next()),
            point => Ok(point),
        }
    }

    /// The last point in these chains that has one of these kinds, and is not later than `at`.
    pub(crate) fn last_point(
        &self,
        chains: &[Chain],
        at: Option<Timestamp>,
        kinds: &[Kind],
    ) -> Result<Option<PointName>> {
        let is_wanted =
            |point: &PointName| kinds.contains(&point.kind) && at.is_none_or(|at| point.time <= at);
        let mut found = Vec::new();
        for chain in chains.iter().filter(|chain| at.is_none_or(|at| chain.began <= at)) {
            found.extend(self.points(chain)?.into_iter().find(is_wanted));
        }
        Ok(found.into_iter().min_by_key(|point| Reverse(point.time)))
    }
}

/// Whether a directory's name is more likely a mistyped URL, such as `s3:/bucket`. A backup in such
/// a directory would be lost with the machine that it should outlive.
fn resembles_url(location: &str) -> bool {
    let text = location.trim_start().to_ascii_lowercase();
    let starts = ["s3:", "s3;", "s3//"];
    let has_scheme = text.split('/').next().is_some_and(|first| first.ends_with(':'));
    has_scheme || starts.iter().any(|start| text.starts_with(start))
}

/// Finds the segments of a point in ascending order, and reads only the lists that lead to them.
pub(crate) struct Segments<'a> {
    repository: &'a Repository,
    chain: &'a Chain,
    /// The remaining parts, with the lowest sequences last.
    left: Vec<Part>,
}

impl<'a> Segments<'a> {
    pub(crate) fn new(repository: &'a Repository, chain: &'a Chain, point: &Point) -> Self {
        Segments { repository, chain, left: point.parts.iter().rev().cloned().collect() }
    }

    /// Skips to the segment that covers `sequence`, if there is one.
    pub(crate) fn covering(&mut self, sequence: u64) -> Result<Option<Part>> {
        while let Some(part) = self.left.pop_if(|part| part.first <= sequence) {
            if part.last < sequence {
                continue;
            }
            if part.level == 0 {
                return Ok(Some(part));
            }
            let object = self.chain.part(&part.id);
            let list = serde_json::from_slice(&self.repository.read(&object)?);
            let list: Vec<Part> = list.map_err(|error| Error::damaged(&object, error))?;
            let checked = check_parts(&list, part.first..=part.last, part.level);
            checked.map_err(|reason| Error::damaged(&object, reason))?;
            self.left.extend(list.into_iter().rev());
            if self.left.len() > MAX_LISTED {
                return Err(Error::damaged(&object, "it refers to too many segments"));
            }
        }
        Ok(None)
    }
}
