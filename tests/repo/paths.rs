//! Finds the paths that Rust code names, in imports and in expressions.

/// Splits code into words, `::` and single punctuation characters.
pub fn tokens(code: &str) -> Vec<&str> {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let mut tokens = Vec::new();
    let mut rest = code.trim_start();
    while let Some(first) = rest.chars().next() {
        let len = match first {
            _ if is_word(first) => rest.find(|c| !is_word(c)).unwrap_or(rest.len()),
            _ if rest.starts_with("::") => 2,
            _ => first.len_utf8(),
        };
        tokens.push(&rest[..len]);
        rest = rest[len..].trim_start();
    }
    tokens
}

/// Returns all paths with several segments in `code`. A list in braces yields one path for each of
/// its members.
pub fn paths(code: &str) -> Vec<Vec<&str>> {
    let mut found = Vec::new();
    let mut prefixes: Vec<Vec<&str>> = Vec::new();
    let mut path = Vec::new();
    let mut is_continued = false;
    for token in tokens(code) {
        match token {
            "::" => {}
            "{" if is_continued => prefixes.push(std::mem::take(&mut path)),
            _ if is_continued => path.push(token),
            _ => {
                found.push(std::mem::take(&mut path));
                if token == "}" {
                    prefixes.pop();
                } else if token != "," {
                    path.extend(prefixes.last().into_iter().flatten());
                    path.push(token);
                }
            }
        }
        is_continued = token == "::";
    }
    found.push(path);
    found.retain(|path| path.len() > 1);
    found
}
