//! Follows free text byte by byte, and finds where a call begins.

use super::calls::{CallFormat, Calls, PYTHON_TAG};
use super::reasoning::Block;
use crate::reply::channels;
use std::collections::BTreeSet;

/// The number of bytes that are remembered. No tag, header or beginning of a call is longer.
const MAX_RECENT_BYTES: usize = 256;

/// The last bytes of a text.
#[derive(Default)]
pub(crate) struct Recent(Vec<u8>);

impl Recent {
    pub(crate) fn push(&mut self, byte: u8) {
        if self.0.len() == MAX_RECENT_BYTES {
            self.0.remove(0);
        }
        self.0.push(byte);
    }

    pub(crate) fn ends_with(&self, tag: &str) -> bool {
        self.0.ends_with(tag.as_bytes())
    }

    /// Returns the length of the longest unfinished beginning of `tag` with which the text ends.
    pub(crate) fn matched(&self, tag: &str) -> usize {
        let is_suffix = |length: &usize| self.0.ends_with(&tag.as_bytes()[..*length]);
        (0..tag.len()).rfind(is_suffix).unwrap_or(0)
    }
}

/// Scans the free text of one answer.
pub(crate) struct Scanner {
    format: CallFormat,
    tools: BTreeSet<String>,
    recent: Recent,
    /// The block of reasoning that is open. Nothing inside it is a call.
    block: Option<Block>,
    /// The text in which a call without a tag would begin: the header of a message of gpt-oss, or
    /// else the content without its white space. It is `None` where no such call can begin.
    head: Option<Vec<u8>>,
}

impl Scanner {
    pub(crate) fn new(calls: &Calls, block: Option<Block>) -> Self {
        Self {
            format: calls.format,
            tools: calls.tools.keys().cloned().collect(),
            recent: Recent::default(),
            block,
            head: Some(Vec::new()),
        }
    }

    /// Adds a byte. If that makes a call certain, returns the call's text so far.
    pub(crate) fn push(&mut self, byte: u8) -> Option<String> {
        self.recent.push(byte);
        self.head.take_if(|head| head.len() == MAX_RECENT_BYTES);
        if self.format == CallFormat::Harmony {
            return self.push_to_message(byte);
        }
        if let Some(block) = self.block {
            self.block = (!self.recent.ends_with(block.closing())).then_some(block);
            return None;
        }
        if let Some(head) = self.head.as_mut().filter(|_| !byte.is_ascii_whitespace()) {
            head.push(byte);
        }
        let was_opened = |block: &Block| self.recent.ends_with(block.opening());
        self.block = Block::TAGGED.into_iter().find(was_opened);
        if let Some(block) = self.block {
            let is_first = self.head.as_deref() == Some(block.opening().as_bytes());
            self.head = is_first.then(Vec::new);
            return None;
        }
        if self.format == CallFormat::BareJson {
            return self.bare_call().map(str::to_owned);
        }
        let opening = self.format.opening();
        self.recent.ends_with(opening).then(|| opening.to_owned())
    }

    /// Returns the content, if it is a JSON object up to the name of a tool.
    fn bare_call(&self) -> Option<&str> {
        let head = std::str::from_utf8(self.head.as_ref()?).ok()?;
        let object = head.strip_prefix(PYTHON_TAG).unwrap_or(head);
        let mut starts = ["{\"name\":\"", "{\"type\":\"function\",\"name\":\""].into_iter();
        let name = starts.find_map(|start| object.strip_prefix(start)?.strip_suffix('"'))?;
        self.tools.contains(name).then_some(object)
    }

    fn push_to_message(&mut self, byte: u8) -> Option<String> {
        if channels::ENDS.iter().any(|end| self.recent.ends_with(end)) {
            self.head = Some(Vec::new());
            return None;
        }
        self.head.as_mut()?.push(byte);
        let header = self
            .head
            .take_if(|_| self.recent.ends_with(channels::MESSAGE))?;
        let header = String::from_utf8_lossy(&header);
        let name = channels::called_function(&header).filter(|name| self.tools.contains(*name))?;
        Some(channels::call_prefix(Some(name)))
    }
}
