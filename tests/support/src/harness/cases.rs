//! Several cases on one set of servers, which takes longer to start than most cases take to run.

use super::is_wanted;
use parking_lot::Mutex;

/// An array of functions with their names.
#[macro_export]
macro_rules! cases {
    ($($case:path),* $(,)?) => { [$((stringify!($case), $case as _)),*] };
}

/// Returns the cases that `NATS_CASES` allows. Fails if the variable excludes every case, because
/// the test would otherwise pass without testing anything.
pub fn wanted_cases<T>(cases: impl IntoIterator<Item = T>, name: impl Fn(&T) -> String) -> Vec<T> {
    let (wanted, others): (Vec<T>, Vec<T>) = cases.into_iter().partition(|it| is_wanted(&name(it)));
    let names = Vec::from_iter(others.iter().map(name));
    assert!(!wanted.is_empty() || others.is_empty(), "NATS_CASES names none of {names:?}");
    wanted
}

/// Calls `run` with each case that `NATS_CASES` allows, `parallel` at a time, on a thread with the
/// case's name. Fails at the end, with the names of all cases that have failed.
pub fn run_cases<T: Sync>(cases: &[(&str, T)], parallel: usize, run: impl Fn(&T) + Sync) {
    let waiting = Mutex::new(wanted_cases(cases, |(name, _)| (*name).to_owned()).into_iter());
    let next = || waiting.lock().next();
    let failed = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..parallel {
            scope.spawn(|| {
                while let Some((name, case)) = next() {
                    let thread = std::thread::Builder::new().name((*name).to_owned());
                    if thread.spawn_scoped(scope, || run(case)).expect("a thread").join().is_err() {
                        failed.lock().push(name);
                    }
                }
            });
        }
    });
    let failed = failed.into_inner();
    assert!(failed.is_empty(), "failed cases: {failed:?}");
}
