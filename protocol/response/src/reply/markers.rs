//! Cuts streamed text at markers such as `</think>`, and trims the blocks between them.

/// The beginning of a text, up to a marker.
pub struct Section<'a> {
    /// The text that certainly precedes every marker.
    pub text: &'a str,
    /// The marker that follows, if it has arrived.
    pub marker: Option<&'static str>,
}

/// Removes the text up to and including the first marker from `rest`. Unless the text is the last,
/// an ending that could become a marker stays.
pub(crate) fn take_section<'a>(
    rest: &mut &'a str,
    markers: &[&'static str],
    is_last: bool,
) -> Section<'a> {
    for (offset, _) in rest.char_indices() {
        let (text, tail) = rest.split_at(offset);
        let marker = markers.iter().copied().find(|m| tail.starts_with(m));
        if marker.is_some() || (!is_last && markers.iter().any(|m| m.starts_with(tail))) {
            *rest = &tail[marker.map_or(0, str::len)..];
            return Section { text, marker };
        }
    }
    Section {
        text: std::mem::take(rest),
        marker: None,
    }
}

/// Joins streamed blocks by newlines, without the white space around each.
#[derive(Default)]
pub(crate) struct Trimmer {
    /// Whether the current block has more than white space.
    is_inside: bool,
    /// The white space that is written if more text follows.
    pending: String,
}

impl Trimmer {
    /// Starts in the middle of a block's text.
    pub(crate) fn inside() -> Self {
        Self {
            is_inside: true,
            pending: String::new(),
        }
    }

    /// Appends a section to `output`. Its marker ends the block.
    pub(crate) fn write(&mut self, section: &Section<'_>, output: &mut String) {
        for letter in section.text.chars() {
            if !letter.is_whitespace() {
                output.extend(self.pending.drain(..).chain([letter]));
                self.is_inside = true;
            } else if self.is_inside {
                self.pending.push(letter);
            }
        }
        if section.marker.is_some() && std::mem::take(&mut self.is_inside) {
            "\n".clone_into(&mut self.pending);
        }
    }
}
