//! The names of the files that are open for writing. Records identify their files by path, so the
//! journal must know the current path of an open file after a rename.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

/// The id of an open file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FileId(u64);

/// Invariant: both tables list each open file under the name that the last rename has given it.
#[derive(Debug, Default)]
pub(super) struct OpenFiles {
    last: FileId,
    by_id: BTreeMap<FileId, Arc<Path>>,
    by_path: BTreeSet<(Arc<Path>, FileId)>,
}

impl OpenFiles {
    pub(super) fn open(&mut self, path: &Path) -> FileId {
        self.last.0 += 1;
        self.insert(self.last, path.into());
        self.last
    }

    pub(super) fn close(&mut self, id: FileId) {
        if let Some(path) = self.by_id.remove(&id) {
            self.by_path.remove(&(path, id));
        }
    }

    pub(super) fn path(&self, id: FileId) -> Arc<Path> {
        self.by_id.get(&id).expect("a file is closed only when it is dropped").clone()
    }

    /// Records that a file or directory has been renamed.
    pub(super) fn renamed(&mut self, from: &Path, to: &Path) {
        let later = self.by_path.range((Arc::<Path>::from(from), FileId::default())..);
        let moved = later.map_while(|(path, id)| {
            let mut new = to.to_owned();
            new.extend(path.strip_prefix(from).ok()?);
            Some((*id, new))
        });
        for (id, path) in Vec::from_iter(moved) {
            self.close(id);
            self.insert(id, path.into());
        }
    }

    fn insert(&mut self, id: FileId, path: Arc<Path>) {
        self.by_path.insert((path.clone(), id));
        self.by_id.insert(id, path);
    }
}
