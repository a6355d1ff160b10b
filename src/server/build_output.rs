//! The output of `build.rs`: the commit id and the files of the console.
//!
//! The lower crates get both at run time, so that a new commit or the feature `console` recompiles
//! only this package.

/// Passes the build's output to the crates that show it. Call this before a server starts or the
/// version is printed.
pub fn install() {
    nats_base::info::set_git_commit(env!("NATS_SERVER_GIT_COMMIT"));
    #[cfg(feature = "console")]
    {
        use nats_connections::websocket::console::{self, Bundle};

        console::install(&Bundle {
            page: include_bytes!(concat!(env!("OUT_DIR"), "/index.html")),
            script: include_bytes!(concat!(env!("OUT_DIR"), "/main.js.gz")),
            style: include_bytes!(concat!(env!("OUT_DIR"), "/main.css.gz")),
            licenses: include_bytes!(concat!(env!("OUT_DIR"), "/licenses.txt")),
        });
    }
}
