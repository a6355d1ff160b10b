//! Stores that other threads have opened ahead of the engine.
//!
//! Invariant: each store is handed out once, and only for the account and the configuration with
//! which it was opened.

use super::files::{DirectoryError, Files, FoundStream, name_of, open_consumer, repaired};
use jetstream_api::config::{ConsumerConfig, ConsumerMeta, StreamConfig};
use jetstream_consumer::store::ConsumerStore;
use jetstream_store::Store;
use jetstream_store::error::StoreResult;
use jetstream_stream::RecentIds;
use jetstream_util::parallel::all_of;
use jetstream_util::time::Now;
use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;

/// A stream's store with the configuration it was opened with, and its consumers' stores. The
/// consumers' stores are large and there may be many of them, so they share one allocation, which
/// leaves no holes in the heap when it is freed.
struct OpenedStream {
    account: String,
    config: StreamConfig,
    store: Option<StoreResult<Box<dyn Store>>>,
    ids: Option<Box<RecentIds>>,
    consumers: HashMap<String, ConsumerStore>,
}

/// Stores that were opened ahead of the engine, by stream. A store that is missing here, or was
/// opened with a different configuration, is opened when it is needed.
#[derive(Default)]
pub(crate) struct OpenedStores(BTreeMap<String, OpenedStream>);

impl OpenedStores {
    /// Reads these stream directories of an account, and opens the streams that can run as they
    /// are, each with its consumers. The caller opens any other stream itself, and gets the error
    /// then.
    pub(crate) fn together(
        files: &Files,
        account: &str,
        dirs: &[PathBuf],
        now: Now,
    ) -> (Vec<Result<FoundStream, DirectoryError>>, OpenedStores) {
        let mut found = all_of(files.parallel_for(), dirs, |dir| files.find_stream(account, dir));
        let listed = all_of(files.parallel_for(), dirs, |dir| files.consumer_dirs(dir));
        let mut places: Vec<(usize, PathBuf)> = Vec::new();
        for (at, (stream, listed)) in found.iter_mut().zip(listed).enumerate() {
            match listed {
                Ok(dirs) => places.extend(dirs.into_iter().map(|dir| (at, dir))),
                Err(error) => *stream = Err(error),
            }
        }

        let consumers = all_of(files.parallel_for(), &places, |(at, dir)| match &found[*at] {
            Ok(stream) => Some(files.find_consumer(account, &stream.meta.config.name, dir)),
            Err(_) => None,
        });
        for ((at, dir), consumer) in places.iter().zip(consumers) {
            if let (Ok(stream), Some(consumer)) = (&mut found[*at], consumer) {
                stream.consumers.push(consumer.map_err(|error| (name_of(dir), error)));
            }
        }

        let runnable: Vec<&FoundStream> = found
            .iter()
            .zip(dirs)
            .filter_map(|(found, dir)| found.as_ref().ok().filter(|found| found.can_run(dir)))
            .filter(|found| !files.is_replica(&found.meta.config))
            .collect();
        let stores = all_of(files.parallel_for(), &runnable, |stream| {
            let config = repaired(stream.meta.config.clone());
            let mut store = files.open_store(account, &config, stream.meta.created, now);
            let ids = store.as_mut().ok().and_then(|store| RecentIds::of(&mut **store, now.wall));
            (config, store, ids)
        });

        let mut opened = BTreeMap::new();
        let mut consumers = Vec::new();
        for (stream, (config, store, ids)) in runnable.into_iter().zip(stores) {
            let directory = files.consumer_directory(account, &config);
            for meta in stream.consumers.iter().flatten().map(|consumer| &consumer.meta) {
                consumers.push((directory.clone(), config.storage, meta));
            }
            let account = account.to_owned();
            let count = stream.consumers.len();
            let stream = OpenedStream {
                account,
                config,
                store: Some(store),
                ids,
                consumers: HashMap::with_capacity(count),
            };
            opened.insert(stream.config.name.clone(), stream);
        }

        let stores = all_of(files.parallel_for(), &consumers, |(directory, storage, meta)| {
            let ConsumerMeta { created, name, config } = meta;
            open_consumer(directory, *storage, name, *created, config.clone()).ok()
        });
        for ((directory, _, meta), store) in consumers.into_iter().zip(stores) {
            if let (Some(stream), Some(store)) = (opened.get_mut(&directory.stream), store) {
                stream.consumers.insert(meta.name.clone(), store);
            }
        }
        (found, OpenedStores(opened))
    }

    /// Consumers of one stream.
    pub(crate) fn consumers(
        account: &str,
        config: &StreamConfig,
        stores: Vec<ConsumerStore>,
    ) -> OpenedStores {
        let by_name = stores.into_iter().map(|store| (store.config().name.clone(), store));
        let stream = OpenedStream {
            account: account.to_owned(),
            config: config.clone(),
            store: None,
            ids: None,
            consumers: by_name.collect(),
        };
        OpenedStores(BTreeMap::from([(config.name.clone(), stream)]))
    }

    /// The store of one stream.
    pub(crate) fn stream(
        account: &str,
        config: StreamConfig,
        mut store: StoreResult<Box<dyn Store>>,
        now: Now,
    ) -> OpenedStores {
        let ids = store.as_mut().ok().and_then(|store| RecentIds::of(&mut **store, now.wall));
        let name = config.name.clone();
        let account = account.to_owned();
        let stream =
            OpenedStream { account, config, store: Some(store), ids, consumers: HashMap::new() };
        OpenedStores(BTreeMap::from([(name, stream)]))
    }

    fn of(&mut self, account: &str, stream: &str) -> Option<&mut OpenedStream> {
        self.0.get_mut(stream).filter(|opened| opened.account == account)
    }

    /// The store of a stream.
    pub(crate) fn take_stream(
        &mut self,
        account: &str,
        config: &StreamConfig,
    ) -> Option<StoreResult<Box<dyn Store>>> {
        let opened = self.of(account, &config.name)?;
        if opened.config == *config { opened.store.take() } else { None }
    }

    /// The recent message ids of a stream, if they were read with its store.
    pub(crate) fn take_ids(&mut self, account: &str, stream: &str) -> Option<Box<RecentIds>> {
        self.of(account, stream)?.ids.take()
    }

    /// The store of a consumer.
    pub(crate) fn take_consumer(
        &mut self,
        account: &str,
        stream: &str,
        name: &str,
        config: &ConsumerConfig,
    ) -> Option<ConsumerStore> {
        let store = self.of(account, stream)?.consumers.remove(name)?;
        (store.config() == config).then_some(store)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use jetstream_store::error::StoreError;

    #[test]
    fn opened_store_can_be_taken_once_and_only_with_the_same_account_and_config() {
        let config = StreamConfig { name: "S".to_owned(), ..StreamConfig::default() };
        let mut opened =
            OpenedStores::stream("A", config.clone(), Err(StoreError::Closed), Now::ZERO);
        assert!(opened.take_stream("B", &config).is_none());
        assert!(opened.take_stream("A", &StreamConfig { max_msgs: 7, ..config.clone() }).is_none());
        assert!(opened.take_stream("A", &config).is_some());
        assert!(opened.take_stream("A", &config).is_none());
    }
}
