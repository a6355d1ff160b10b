//! Copying a block into the bucket.
//!
//! Invariant: a store gets a stub only for an object that was read back and verified, in a bucket
//! that has the marker of this store directory.

use crate::folder::Folder;
use crate::name::ObjectName;
use crate::storage::{Activity, RemoteStorage};
use crate::stub::Stub;
use jetstream_util::time::Instant;
use parking_lot::Mutex;
use std::io;
use std::sync::{Arc, Weak};

/// The number of threads that upload, and how many of them one account may occupy.
pub(crate) const THREADS: usize = 4;
pub(crate) const THREADS_PER_ACCOUNT: usize = 3;

/// Why a block has not been uploaded.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum UploadError {
    /// The server has not reached the bucket yet, and has met no error.
    #[error("remote storage is starting")]
    Starting,
    /// The account's objects would exceed this many bytes on this server.
    #[error("the account has reached its limit of {0} bytes of remote storage")]
    Limit(u64),
    /// The block file is unreadable or damaged.
    #[error("cannot read a block for its upload: {0}")]
    Block(String),
    /// The bucket has failed.
    #[error("remote storage is unavailable: {0}")]
    Bucket(String),
}

/// Reads and checks a block file, on the thread that uploads it.
type ReadBlock = Box<dyn FnOnce() -> io::Result<Vec<u8>> + Send>;

/// An upload in progress. Dropping it without [`Upload::keep`] gives up the object.
pub struct Upload(Arc<Transfer>);

/// The state that a store shares with the thread that uploads.
pub(crate) struct Transfer {
    storage: Arc<RemoteStorage>,
    name: ObjectName,
    is_sealed: bool,
    read: Mutex<Option<ReadBlock>>,
    outcome: Mutex<Option<Result<Stub, UploadError>>>,
}

impl Folder {
    /// Queues the upload of a block file of `len` bytes, which `read` returns. `is_encrypted` says
    /// whether the file is encrypted.
    ///
    /// # Errors
    /// The bucket is not usable, or the account has no room.
    pub fn upload(
        &self,
        len: u64,
        is_encrypted: bool,
        read: impl FnOnce() -> io::Result<Vec<u8>> + Send + 'static,
    ) -> Result<Upload, UploadError> {
        let storage = &self.storage;
        let name =
            ObjectName { owner: storage.active_owner()?, folder: self.id, id: storage.random() };
        let limit = storage.limit_of(&self.account);

        let mut folders = storage.folders.lock();
        let of_account = folders.values().filter(|state| state.account == self.account);
        if of_account.map(|state| state.bytes).sum::<u64>().saturating_add(len) > limit {
            return Err(UploadError::Limit(limit));
        }
        let state = folders.get_mut(&self.id).expect("an open folder has a state");
        state.uploading.insert(name, len);
        state.bytes += len;
        drop(folders);

        let transfer = Arc::new(Transfer {
            storage: storage.clone(),
            name,
            is_sealed: is_encrypted,
            read: Mutex::new(Some(Box::new(read))),
            outcome: Mutex::default(),
        });
        storage.uploads.lock().push(&self.account, Arc::downgrade(&transfer));
        storage.uploads_due.wake();
        Ok(Upload(transfer))
    }
}

impl Upload {
    /// Takes the stub of the verified object or the error, once the upload has ended.
    pub fn take_outcome(&self) -> Option<Result<Stub, UploadError>> {
        self.0.outcome.lock().take()
    }

    /// Keeps the object until [`Folder::release`]. Call this before the stub is written.
    pub fn keep(self) {
        let name = self.0.name;
        self.0.storage.with_folder(name.folder, |state| {
            state.kept.extend(state.uploading.remove_entry(&name));
        });
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        // The last owner drops the transfer, so no request is under way. Whether the object exists
        // is unknown after a failure, and a sweep finds out.
        let has_begun = self.read.get_mut().is_none();
        self.storage.with_folder(self.name.folder, |state| {
            if let Some(len) = state.uploading.remove(&self.name) {
                state.bytes -= len;
                if has_begun {
                    state.sweep_at = Instant::EARLIEST;
                }
            }
        });
    }
}

impl RemoteStorage {
    /// Makes one upload, if any is due. Returns whether one was.
    pub(crate) fn upload_next(&self) -> bool {
        let Some((account, transfer)) = self.uploads.lock().start() else { return false };
        if let Some(transfer) = Weak::upgrade(&transfer) {
            let outcome = self.upload(&transfer);
            match &outcome {
                Err(UploadError::Bucket(cause)) => self.record(Activity::Upload, Some(cause)),
                Err(_) => {}
                Ok(_) => self.record(Activity::Upload, None),
            }
            *transfer.outcome.lock() = Some(outcome);
        }
        self.uploads.lock().end(&account);
        true
    }

    fn upload(&self, transfer: &Transfer) -> Result<Stub, UploadError> {
        let read = transfer.read.lock().take().expect("a transfer is queued once");
        let mut bytes = read().map_err(|error| UploadError::Block(error.to_string()))?;
        let mut secret = [0; 32];
        (self.options.fill_random)(&mut secret);
        let stub = Stub::of(transfer.name, secret, transfer.is_sealed, &mut bytes);
        let stub = stub.ok_or_else(|| UploadError::Block("its length is unusual".to_owned()))?;

        self.put_and_verify(&stub, bytes)
            .map_err(|error| UploadError::Bucket(error.to_string()))?;
        self.count(|stats| {
            stats.uploads += 1;
            stats.uploaded_bytes += stub.block_bytes();
        });
        Ok(stub)
    }

    fn put_and_verify(&self, stub: &Stub, bytes: Vec<u8>) -> io::Result<()> {
        let (objects, name) = (&self.options.objects, stub.name().to_string());
        objects.put(&name, &bytes)?;
        drop(bytes);

        let whole = 0..stub.block_bytes();
        if !objects.get(&name, whole.clone())?.is_some_and(|read| stub.confirms(&whole, &read)) {
            return Err(io::Error::other("an object was not read back as it was written"));
        }
        // A directory whose volume is not mounted accepts the object too.
        self.check_bucket(stub.name().owner)
    }
}
