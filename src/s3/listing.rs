//! The replies to `ListObjectsV2` and `ListObjectVersions`.

use crate::xml::{self, child_text};

/// A page of a listing.
#[derive(PartialEq, Debug)]
pub(crate) struct Page {
    pub names: Vec<String>,
    /// The number of objects, if they are all in ascending order, and otherwise 0.
    pub ordered_objects: usize,
    /// The token of the next page.
    pub next: Option<String>,
}

impl Page {
    pub(crate) fn parse(body: &[u8], prefix: &str) -> Option<Page> {
        let document = xml::parse(body)?;
        let root =
            Some(document.root_element()).filter(|it| it.has_tag_name("ListBucketResult"))?;
        let mut names = Vec::new();
        for node in root.children() {
            let key = match node.tag_name().name() {
                "Contents" => child_text(node, "Key")?,
                "CommonPrefixes" => child_text(node, "Prefix")?,
                _ => continue,
            };
            let name = key.strip_prefix(prefix)?.trim_end_matches('/');
            // A caller may delete the listed names, so a name must not refer to anything outside its
            // folder.
            if !matches!(name, "" | "." | "..") && !name.contains(['/', '\\']) {
                names.push(name.to_owned());
            }
        }
        let objects = root.children().filter(|node| node.has_tag_name("Contents"));
        let keys = Vec::from_iter(objects.filter_map(|node| child_text(node, "Key")));
        let ordered_objects = if keys.is_sorted() { keys.len() } else { 0 };

        let next = match child_text(root, "IsTruncated")? {
            "false" => None,
            _ => Some(child_text(root, "NextContinuationToken")?.to_owned()),
        };
        Some(Page { names, ordered_objects, next })
    }
}

/// A page of a listing of versions.
pub(crate) struct VersionPage {
    /// The size of the versions that were deleted or replaced.
    pub noncurrent_bytes: u64,
    /// The key and the version at which the next page begins.
    pub next: Option<(String, String)>,
}

impl VersionPage {
    pub(crate) fn parse(body: &[u8]) -> Option<VersionPage> {
        let document = xml::parse(body)?;
        let root =
            Some(document.root_element()).filter(|it| it.has_tag_name("ListVersionsResult"))?;
        let mut noncurrent_bytes = 0_u64;
        for version in root.children().filter(|node| node.has_tag_name("Version")) {
            if child_text(version, "IsLatest")? == "false" {
                let size = child_text(version, "Size")?.parse().ok()?;
                noncurrent_bytes = noncurrent_bytes.saturating_add(size);
            }
        }
        let next = match child_text(root, "IsTruncated")? {
            "false" => None,
            _ => {
                let version = child_text(root, "NextVersionIdMarker").unwrap_or_default();
                Some((child_text(root, "NextKeyMarker")?.to_owned(), version.to_owned()))
            }
        };
        Some(VersionPage { noncurrent_bytes, next })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_rejects_incomplete_pages_and_keys_outside_the_prefix() {
        let parse = |content: &str| {
            let xmlns = "http://s3.amazonaws.com/doc/2006-03-01/";
            let body = format!(
                "<?xml version=\"1.0\"?><ListBucketResult xmlns=\"{xmlns}\">{content}</ListBucketResult>"
            );
            Page::parse(body.as_bytes(), "p/").map(|page| (page.names.join(" "), page.next))
        };
        let end = "<IsTruncated>false</IsTruncated>";
        let keys = ["p/a", "p/", "p/..", "p/../b"]
            .map(|it| format!("<Contents><Key>{it}</Key><Owner/></Contents>"));
        let folder = "<CommonPrefixes><Prefix>p/f/</Prefix></CommonPrefixes>";
        assert_eq!(parse(&format!("{}{folder}{end}", keys.concat())), Some(("a f".into(), None)));

        let more = "<IsTruncated>true</IsTruncated>";
        let token = "<NextContinuationToken>t</NextContinuationToken>";
        assert_eq!(parse(&format!("{more}{token}")), Some((String::new(), Some("t".into()))));
        let outside = format!("<Contents><Key>q/a</Key></Contents>{end}");
        for hostile in [more, "", &outside, &"<a>".repeat(100_000), &"<a b='/>'>".repeat(100_000)] {
            assert_eq!(parse(hostile), None);
        }
    }
}
