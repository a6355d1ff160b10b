//! The XML of replies, which is untrusted.

const MAX_XML_DEPTH: usize = 16;
/// The maximum number of elements and texts. A page of 1,000 versions has about 25,000.
const MAX_NODES: u32 = 200_000;

pub(crate) fn parse(body: &[u8]) -> Option<roxmltree::Document<'_>> {
    let text = std::str::from_utf8(body).ok()?;
    // The XML parser is recursive, so limit the nesting depth before parsing. Refuse comments and
    // processing instructions, which could hide tags from this check.
    let mut depth = 0_usize;
    for tag in text.split('<').skip(1) {
        let inside = tag.split('>').next().unwrap_or_default();
        let is_empty_element = inside.ends_with('/') && !inside.contains(['"', '\'']);
        match tag.as_bytes().first() {
            Some(b'!') => return None,
            // Refuse `<?` inside an element: only the XML declaration at the start is expected.
            Some(b'?') if depth > 0 => return None,
            Some(b'/') => depth = depth.saturating_sub(1),
            _ if is_empty_element => {}
            _ if depth == MAX_XML_DEPTH => return None,
            _ => depth += 1,
        }
    }
    let options = roxmltree::ParsingOptions { nodes_limit: MAX_NODES, ..Default::default() };
    roxmltree::Document::parse_with_options(text, options).ok()
}

pub(crate) fn child_text<'a>(node: roxmltree::Node<'a, '_>, name: &str) -> Option<&'a str> {
    node.children().find(|child| child.has_tag_name(name))?.text()
}

/// The text of the first element with this name, at any depth.
pub(crate) fn first_text<'a>(document: &'a roxmltree::Document<'_>, name: &str) -> Option<&'a str> {
    document.descendants().find(|node| node.has_tag_name(name))?.text()
}
