//! The output of `build.rs`: the commit id, the runbook and the files of the console.
//!
//! The lower crates get them at run time, so that a new commit, an edit of the runbook or the
//! feature `console` recompiles only this package.

const RUNBOOK: &str = include_str!(concat!(env!("OUT_DIR"), "/runbook.html"));

/// Passes the build's output to the crates that show it. Call this before a server starts or the
/// version is printed.
pub fn install() {
    nats_base::info::set_git_commit(env!("NATS_SERVER_GIT_COMMIT"));
    nats_base::runbook::install(RUNBOOK);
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

#[cfg(test)]
mod tests {
    use super::RUNBOOK;
    use jetstream_api::problem::Kind;

    #[test]
    fn every_kind_of_problem_has_a_section_in_the_runbook() {
        for kind in Kind::ALL {
            let name = kind.description().name;
            assert!(RUNBOOK.contains(&format!("<h2 id=\"{name}\">")), "{name}");
        }
    }

    #[test]
    fn the_runbook_links_only_to_its_own_sections_and_names_other_pages() {
        let links: Vec<&str> = RUNBOOK.split(" href=\"").skip(1).collect();
        assert!(!links.is_empty());
        for link in links {
            let (target, _) = link.split_once('"').expect("a closing quote");
            let id = target.strip_prefix('#').expect(target);
            assert!(RUNBOOK.contains(&format!(" id=\"{id}\">")), "{target}");
        }
        assert!(RUNBOOK.contains(" <small>(docs/metrics.md)</small>"));
    }

    /// The console's content security policy would block an inline style.
    #[test]
    fn the_runbook_has_tables_and_code_blocks_without_inline_styles() {
        assert!(RUNBOOK.contains("<table>") && RUNBOOK.contains("<pre>"));
        assert!(!RUNBOOK.contains("style="));
    }
}
