//! docs/runbook.md as a web page, which the monitoring port and the console serve. Each problem can
//! therefore link to its section, even if the repository is not accessible.
//!
//! The conversion knows only the Markdown that the runbook uses. The page has no styles, because the
//! console's content security policy allows no inline styles.

use std::sync::LazyLock;

const MARKDOWN: &str = include_str!("../../docs/runbook.md");

/// The whole page.
pub static PAGE: LazyLock<String> = LazyLock::new(|| {
    let head =
        "<!DOCTYPE html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n<title>Runbook</title>\n";
    head.to_owned() + &html(MARKDOWN)
});

fn html(markdown: &str) -> String {
    let escaped = markdown.replace('&', "&amp;").replace('<', "&lt;");
    let mut page = String::new();
    for (index, part) in escaped.split("```").enumerate() {
        if index % 2 == 1 {
            // The first line names the language.
            let code = part.split_once('\n').map_or(part, |(_, code)| code);
            page.extend(["<blockquote><pre>", code, "</pre></blockquote>\n"]);
        } else {
            page.extend(part.split("\n\n").map(str::trim).filter(|it| !it.is_empty()).map(block));
        }
    }
    page
}

/// Converts a heading or a paragraph. Each row of a table and each item of a list gets a line.
fn block(text: &str) -> String {
    if text.starts_with('#')
        && let Some((marks, title)) = text.split_once(' ')
    {
        let (level, id) = (marks.len(), title.to_lowercase().replace(' ', "-"));
        return format!("<h{level} id=\"{id}\">{title}</h{level}>\n");
    }

    let mut paragraph = String::new();
    for line in text.lines().filter(|line| !line.starts_with("|-")) {
        let is_numbered = line.split_once(". ").is_some_and(|(it, _)| it.parse::<u8>().is_ok());
        if let Some(item) = line.strip_prefix("* ").or_else(|| line.strip_prefix("| ")) {
            paragraph.extend(["<br>• ", item.trim_end_matches(" |")]);
        } else {
            paragraph.extend([if is_numbered { "<br>" } else { "" }, line]);
        }
        paragraph.push('\n');
    }
    let marked = wrap(&wrap(&wrap(&paragraph, "**", "b"), "*", "i"), "`", "code");
    format!("<p>{}</p>\n", links(&marked))
}

/// Replaces each pair of `mark` with a `tag`.
fn wrap(text: &str, mark: &str, tag: &str) -> String {
    let wrapped = |(index, part): (usize, &str)| {
        if index % 2 == 1 { format!("<{tag}>{part}</{tag}>") } else { part.to_owned() }
    };
    text.split(mark).enumerate().map(wrapped).collect()
}

/// Converts links within the runbook. The server has no other page of the manual, so a link to such
/// a page becomes its path.
fn links(mut text: &str) -> String {
    let mut converted = String::new();
    while let Some((before, rest)) = text.split_once("](")
        && let Some(((before, label), (target, rest))) =
            before.rsplit_once('[').zip(rest.split_once(')'))
    {
        if target.starts_with('#') {
            converted.extend([before, "<a href=\"", target, "\">", label, "</a>"]);
        } else {
            converted.extend([before, label, " <small>(docs/", target, ")</small>"]);
        }
        text = rest;
    }
    converted + text
}

#[cfg(test)]
mod tests {
    use super::*;
    use jetstream_api::problem::Kind;

    #[test]
    fn every_kind_of_problem_has_a_section() {
        for kind in Kind::ALL {
            let name = kind.description().name;
            assert!(PAGE.contains(&format!("<h2 id=\"{name}\">")), "{name}");
        }
    }

    #[test]
    fn markdown_is_rendered_as_html_and_code_blocks_are_only_escaped() {
        assert_eq!(
            html("**Do** [`a`](#a), [b](other):\n\n```sh\nx '*' <y\n```\n"),
            "<p><b>Do</b> <a href=\"#a\"><code>a</code></a>, b <small>(docs/other)</small>:\n</p>\n\
             <blockquote><pre>x '*' &lt;y\n</pre></blockquote>\n"
        );
    }
}
