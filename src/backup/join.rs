//! Joins the segments of a point into a backup that a server restores.

use crate::archive::{Archive, temporary_file, temporary_file_error};
use crate::error::{Error, Result};
use crate::output::Output;
use crate::point::{Cursor, Point};
use crate::repository::names::PointName;
use crate::repository::{Repository, Segments};
use jetstream::backup::BackupMessage;
use std::fs::File;
use std::io::{self, Seek, Write};

/// Reads the live messages of a point in order. Succeeds only if every message is present and intact.
pub(crate) fn each_message(
    repository: &Repository,
    name: &PointName,
    point: &Point,
    output: &Output,
    each: &mut dyn FnMut(&BackupMessage) -> Result<()>,
) -> Result<()> {
    output.begin(point.stream(), "reading");
    let mut segments = Segments::new(repository, &name.chain, point);
    let mut live = Cursor::new(&point.live);
    let mut wanted = live.next_from(0);
    while let Some(first) = wanted {
        let Some(segment) = segments.covering(first)? else {
            return Err(Error::damaged(&name.object, format!("no segment has message {first}")));
        };
        let object = name.chain.part(&segment.id);
        let damaged = |reason| Error::damaged(&object, reason);
        let content = repository.read(&object)?;
        output.advance(content.len());

        let (_, mut messages) = Archive::open(Box::new(&content[..])).map_err(damaged)?;
        while let Some(sequence) = wanted.filter(|sequence| *sequence <= segment.last) {
            match messages.next_message().map_err(damaged)? {
                Some(removed) if removed.sequence.get() < sequence => {}
                Some(message) if message.sequence.get() == sequence => {
                    each(&message)?;
                    wanted = sequence.checked_add(1).and_then(|next| live.next_from(next));
                }
                _ => return Err(damaged(format!("it lacks message {sequence}"))),
            }
        }
    }
    Ok(())
}

/// Writes the backup of a point to `file`. `failed` describes an error of that file.
pub(crate) fn write_backup(
    repository: &Repository,
    name: &PointName,
    point: &Point,
    output: &Output,
    mut file: &File,
    failed: &dyn Fn(io::Error) -> Error,
) -> Result<()> {
    let mut writer = point.begin_backup(name.time);
    each_message(repository, name, point, output, &mut |message| {
        let BackupMessage { subject, timestamp, sequence, header, payload } = message;
        writer.message(sequence.get(), *timestamp, [subject, header, payload]);
        file.write_all(&writer.output).map_err(failed)?;
        writer.output.clear();
        Ok(())
    })?;
    writer.finish();
    file.write_all(&writer.output).map_err(failed)
}

/// Returns the backup of a point in a temporary file. A server waits only 5 seconds for each chunk
/// of a restore, so the restore must not have to wait for the bucket.
pub(crate) fn spool(
    repository: &Repository,
    name: &PointName,
    point: &Point,
    output: &Output,
) -> Result<File> {
    let mut file = temporary_file()?;
    write_backup(repository, name, point, output, &file, &temporary_file_error)?;
    file.rewind().map_err(temporary_file_error)?;
    Ok(file)
}
