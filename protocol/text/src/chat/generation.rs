//! Supports the `{% generation %}…{% endgeneration %}` tags, which mark the assistant's text for
//! training. They do not affect the rendered text, but the template engine does not recognise them.
//! They are therefore rewritten to `with` blocks, which also open a scope and write nothing.

use std::borrow::Cow;

/// Each generation tag with its replacement.
const TAG_REPLACEMENTS: [(&str, &str); 2] = [("generation", "with"), ("endgeneration", "endwith")];

/// Replaces the generation tags in a template. String literals, comments and raw blocks are left
/// unchanged.
pub(crate) fn replace_generation_tags(template: &str) -> Cow<'_, str> {
    if !template.contains(TAG_REPLACEMENTS[1].0) {
        return Cow::Borrowed(template);
    }
    let mut out = String::with_capacity(template.len());
    let mut rest = template;
    let mut in_raw_block = false;
    while let Some(start) = rest.find('{') {
        let (before, tag) = rest.split_at(start);
        out.push_str(before);
        let end = match tag.as_bytes().get(1) {
            Some(b'#') if !in_raw_block => tag.find("#}").map_or(tag.len(), |offset| offset + 2),
            Some(b'{') if !in_raw_block => find_tag_end(tag, "}}"),
            Some(b'%') => find_tag_end(tag, "%}"),
            _ => 1,
        };
        let (tag, after) = tag.split_at(end);
        let statement = if tag.starts_with("{%") {
            tag_content(tag)
        } else {
            ""
        };
        in_raw_block = if in_raw_block {
            statement != "endraw"
        } else {
            statement == "raw"
        };
        match TAG_REPLACEMENTS
            .iter()
            .find(|(name, _)| !in_raw_block && *name == statement)
        {
            Some((name, replacement)) => out.push_str(&tag.replacen(name, replacement, 1)),
            None => out.push_str(tag),
        }
        rest = after;
    }
    Cow::Owned(out + rest)
}

/// Returns a statement tag's content without its delimiters, whitespace-control signs and
/// surrounding whitespace.
fn tag_content(tag: &str) -> &str {
    let inner = tag
        .strip_prefix("{%")
        .and_then(|tag| tag.strip_suffix("%}"))
        .unwrap_or_default();
    inner
        .trim_start_matches(['-', '+'])
        .trim_end_matches(['-', '+'])
        .trim()
}

/// Returns the offset just after the delimiter `end` that closes a tag, ignoring occurrences inside
/// string literals.
fn find_tag_end(tag: &str, end: &str) -> usize {
    let mut quote = None;
    let mut chars = tag.char_indices().skip(2);
    while let Some((offset, ch)) = chars.next() {
        match quote {
            Some(_) if ch == '\\' => drop(chars.next()),
            Some(open) if open == ch => quote = None,
            Some(_) => {}
            None if matches!(ch, '"' | '\'') => quote = Some(ch),
            None if tag[offset..].starts_with(end) => return offset + end.len(),
            None => {}
        }
    }
    tag.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_generation_tags_are_replaced() {
        for (template, expected) in [
            (
                "{% generation %}a{% endgeneration %}",
                "{% with %}a{% endwith %}",
            ),
            (
                "{%- generation -%}a{%+ endgeneration +%}",
                "{%- with -%}a{%+ endwith +%}",
            ),
            (
                "{%generation%}{{ '{% generation %}' }}{%endgeneration%}",
                "{%with%}{{ '{% generation %}' }}{%endwith%}",
            ),
            (
                "{# {% generation %} #}{% set x = '%} {% endgeneration %}' %}",
                "{# {% generation %} #}{% set x = '%} {% endgeneration %}' %}",
            ),
            (
                "{% raw %}{{ ' {% generation %}{% endraw %}{% endgeneration %}",
                "{% raw %}{{ ' {% generation %}{% endraw %}{% endwith %}",
            ),
            (
                "{ endgeneration {{ 'it\\'s' }}{% generation %",
                "{ endgeneration {{ 'it\\'s' }}{% generation %",
            ),
            (
                "{% if generation %}{% endgeneration %}",
                "{% if generation %}{% endwith %}",
            ),
        ] {
            assert_eq!(replace_generation_tags(template), expected, "{template}");
        }
    }
}
