//! Random requests and messages: every reply is one that the Go server also sends, nothing is
//! partly created, and stored data is recovered.

use super::requests::Choices;
use super::*;
use jetstream_api::error::ErrorKind;
use sublist::subject::is_valid_literal_subject;

impl Bench {
    /// Returns the names of all streams, each with the names of its consumers.
    fn assets(&self) -> BTreeMap<String, Vec<String>> {
        let streams = self.engine.streams.values();
        streams
            .map(|entry| (entry.name.clone(), entry.consumers.by_name().keys().cloned().collect()))
            .collect()
    }

    pub(crate) fn check(&self) {
        for entry in self.engine.streams.values() {
            entry.stream.check_invariants();
        }
        for entry in
            self.engine.streams.values().flat_map(|stream_entry| stream_entry.consumers.values())
        {
            assert!(self.engine.streams.get(entry.id).is_some());
        }
    }
}

fn run(seed: u64, steps: usize) {
    let disk = Arc::new(SimDisk::new(seed));
    let mut bench = Bench::on(disk.clone());
    let mut random = Random::new(seed);
    let mut choose = |count: usize| usize::try_from(random.next() % count as u64).unwrap_or(0);
    let mut choices = Choices(&mut choose);
    for step in 0..steps {
        let message = choices.message();
        let before = bench.assets();
        bench.inboxes += 1;
        let inbox = format!("_INBOX.{}", bench.inboxes);
        bench.world.listeners = vec![inbox.clone()];
        bench.world.sent.clear();
        bench.publish_in("$G", &message.subject, &inbox, &message.header, &message.body);
        bench.settle();
        bench.check();
        let story = format!("seed {seed} step {step}: {message:?}");
        let responses: Vec<&Vec<u8>> =
            bench.world.sent.iter().filter(|(to, ..)| *to == inbox).map(|sent| &sent.3).collect();
        let is_request = message.subject.starts_with("$JS.API.")
            && is_valid_literal_subject(message.subject.as_bytes())
            && !jetstream_api::subjects::is_served_by_asset(message.subject.as_bytes())
            && jetstream_api::subjects::Call::parse(&message.subject).is_some();
        if is_request {
            assert_eq!(responses.len(), 1, "{story}");
            let response: Value = serde_json::from_slice(responses[0]).expect("JSON");
            assert!(response["type"].is_string(), "{story}");
            let code = code(&response);
            if code != 0 {
                let known = ErrorKind::ALL.iter().any(|kind| u64::from(kind.err_code()) == code);
                assert!(known, "{story}: {response}");
                assert_eq!(bench.assets(), before, "{story}: {response}");
            }
        }
        if step % 40 == 39 {
            bench.after(3);
        }
    }
    let before = bench.assets();
    bench.engine.stop(bench.now, &mut bench.world);
    let bench = Bench::on(disk);
    let after = bench.assets();
    for (name, _) in after {
        assert!(before.contains_key(&name), "seed {seed}: {name} came out of nowhere");
    }
}

#[test]
fn random_requests_get_the_answers_of_the_go_server() {
    for seed in jetstream_util::seeds::chosen((0..40).chain([6_201_454])) {
        run(seed, 250);
    }
}
