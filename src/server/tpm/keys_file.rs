//! The keys file, in the format of the Go server:
//! `{"version":1,"private_key":"…","public_key":"…"}`, with each blob encoded twice in base64.

use super::Error;
use data_encoding::BASE64;
use jetstream_disk::if_exists;
use nats_base::files;
use serde::{Deserialize, Serialize};
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

const VERSION: u32 = 1;

/// A key that can be read only by the TPM that sealed it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SealedKey {
    /// The content of a `TPM2B_PRIVATE`.
    pub private: Vec<u8>,
    /// A marshalled `TPMT_PUBLIC`.
    pub public: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
struct Content {
    version: u32,
    private_key: String,
    public_key: String,
}

impl SealedKey {
    /// Reads a keys file. Returns `None` if the file does not exist.
    pub(super) fn read(path: &Path) -> Result<Option<SealedKey>, Error> {
        let failed =
            |error| Error::Io { action: "read the TPM keys file", path: path.into(), error };
        let Some(text) = if_exists(files::read_text(path)).map_err(failed)? else {
            return Ok(None);
        };

        let corrupt = |reason| Error::CorruptKeysFile { file: path.into(), reason };
        SealedKey::parse(text.as_bytes()).map(Some).map_err(corrupt)
    }

    fn parse(bytes: &[u8]) -> Result<SealedKey, String> {
        let content: Content = serde_json::from_slice(bytes).map_err(|error| error.to_string())?;
        if content.version != VERSION {
            return Err(format!("unknown version {}", content.version));
        }
        let decode = |name: &str, text: &str| {
            let blob = BASE64.decode(text.as_bytes()).and_then(|inner| BASE64.decode(&inner));
            blob.map_err(|error| format!("{name}: {error}"))
        };
        Ok(SealedKey {
            private: decode("private_key", &content.private_key)?,
            public: decode("public_key", &content.public_key)?,
        })
    }

    /// Creates a keys file and its directories durably. Fails if the file exists.
    pub(super) fn write_new(&self, path: &Path) -> Result<(), Error> {
        let encode = |blob: &[u8]| BASE64.encode(BASE64.encode(blob).as_bytes());
        let content = Content {
            version: VERSION,
            private_key: encode(&self.private),
            public_key: encode(&self.public),
        };
        let written = serde_json::to_vec(&content)
            .map_err(io::Error::from)
            .and_then(|bytes| create_durably(path, &bytes));
        written.map_err(|error| Error::Io {
            action: "write the TPM keys file",
            path: path.into(),
            error,
        })
    }
}

/// Makes an existing keys file durable, with the directories that lead to it.
pub(super) fn sync(path: &Path) -> Result<(), Error> {
    use io::ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem};
    let failed = |error| Error::Io { action: "sync the TPM keys file", path: path.into(), error };
    for name in std::path::absolute(path).map_err(failed)?.ancestors() {
        match File::open(name).and_then(|file| file.sync_all()) {
            // No server can have written to such a location, so there is nothing to sync.
            Err(e) if matches!(e.kind(), InvalidInput | PermissionDenied | ReadOnlyFilesystem) => {}
            synced => synced.map_err(failed)?,
        }
    }
    Ok(())
}

fn create_durably(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let new_names = path.ancestors().take_while(|name| !name.exists()).count();
    if let Some(dir) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    }

    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
    let mut parents = path.ancestors().skip(1).take(new_names);
    let written = file
        .write_all(bytes)
        .and_then(|()| file.sync_all())
        .and_then(|()| parents.try_for_each(|dir| File::open(dir)?.sync_all()));
    if written.is_err() {
        // Nothing is encrypted with this key yet, and the next startup must not trust the file.
        let _ = fs::remove_file(&path);
    }
    written
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_keys_file_is_written_once_and_read_back() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new/keys.json");
        assert_eq!(SealedKey::read(&path).unwrap(), None);

        let sealed = SealedKey { private: b"abc".to_vec(), public: b"de".to_vec() };
        sealed.write_new(&path).unwrap();
        let text = r#"{"version":1,"private_key":"WVdKag==","public_key":"WkdVPQ=="}"#;
        assert_eq!(fs::read_to_string(&path).unwrap(), text);

        let other = SealedKey { private: Vec::new(), public: Vec::new() };
        assert!(other.write_new(&path).is_err());
        assert_eq!(SealedKey::read(&path).unwrap(), Some(sealed));
    }

    #[test]
    fn a_malformed_keys_file_is_rejected() {
        for text in [
            "",
            "{}",
            r#"{"version":2,"private_key":"WVdKag==","public_key":"WkdVPQ=="}"#,
            r#"{"version":1,"private_key":"YWJj!","public_key":"WkdVPQ=="}"#,
            r#"{"version":1,"private_key":"WVdKag==","public_key":"YWJj"}"#,
        ] {
            assert!(SealedKey::parse(text.as_bytes()).is_err(), "{text}");
        }
    }
}
