//! A repository in an S3 bucket.

use super::{MAX_OBJECT_BYTES, Storage};
use crate::error::{Error, Result};
use crate::variable;
use nats_s3::{Bucket, Deletion, Location, RequestError};
use std::cell::Cell;
use std::time::Duration;

pub(super) struct S3 {
    bucket: Bucket,
    /// Empty, or ends with a slash.
    prefix: String,
    timeout: Duration,
    /// The bucket has kept a deleted object as a version.
    has_kept_version: Cell<bool>,
}

impl S3 {
    /// Opens `BUCKET/PREFIX` with the settings of the environment.
    pub(super) fn open(location: &str, timeout: Duration) -> Result<S3> {
        let Location { bucket, prefix } = Location::parse(location).map_err(Error::refused)?;
        let bucket = Bucket::open(bucket, &variable, timeout).map_err(Error::refused)?;
        Ok(S3 { bucket, prefix, timeout, has_kept_version: Cell::new(false) })
    }

    fn key(&self, object: &str) -> String {
        format!("{}{object}", self.prefix)
    }

    fn folder_prefix(&self, folder: &str) -> String {
        self.key(folder) + if folder.is_empty() { "" } else { "/" }
    }

    fn failed(&self, action: &str, name: &str, error: &RequestError) -> Error {
        let reason = match error {
            RequestError::Timeout => {
                format!("no whole reply within {:?} (--timeout)", self.timeout)
            }
            error => error.to_string(),
        };
        let (bucket, key) = (self.bucket.name(), self.key(name));
        Error::Storage(format!("cannot {action} s3://{bucket}/{key}: {reason}"))
    }
}

impl Storage for S3 {
    fn put(&self, object: &str, bytes: &[u8]) -> Result<()> {
        self.bucket.put(&self.key(object), bytes).map_err(|it| self.failed("write", object, &it))
    }

    fn get(&self, object: &str) -> Result<Option<Vec<u8>>> {
        let bytes = self.bucket.get(&self.key(object), MAX_OBJECT_BYTES);
        bytes.map_err(|it| self.failed("read", object, &it))
    }

    fn contains(&self, object: &str) -> Result<bool> {
        let exists = self.bucket.contains(&self.key(object), MAX_OBJECT_BYTES);
        exists.map_err(|it| self.failed("read", object, &it))
    }

    fn delete(&self, object: &str) -> Result<()> {
        let deletion = self.bucket.delete(&self.key(object));
        if deletion.map_err(|it| self.failed("delete", object, &it))? == Deletion::KeptAsVersion {
            self.has_kept_version.set(true);
        }
        Ok(())
    }

    fn list(&self, folder: &str) -> Result<Vec<String>> {
        self.bucket.list(&self.folder_prefix(folder)).map_err(|it| self.failed("list", folder, &it))
    }

    fn list_first(&self, folder: &str) -> Result<Vec<String>> {
        let names = self.bucket.list_first(&self.folder_prefix(folder));
        names.map_err(|it| self.failed("list", folder, &it))
    }

    fn finish_deleting(&self, _folder: &str) -> Result<()> {
        Ok(())
    }

    fn take_kept_bytes(&self, folder: &str) -> Option<Result<u64>> {
        self.has_kept_version.take().then(|| {
            let bytes = self.bucket.noncurrent_bytes(&self.folder_prefix(folder));
            bytes.map_err(|it| self.failed("list the versions of", folder, &it))
        })
    }
}
