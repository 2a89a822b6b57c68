//! Finds where a prompt stops matching the earlier ones. All that follows must be computed and proved
//! again, so a line that changes early makes each step cost its whole history.

use obelysk_response::sample::{MAX_TAIL_TOKENS, common_prefix};
use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

/// The number of conversations that are compared. An agent interleaves a few.
const MAX_PROMPTS: usize = 16;

struct SentPrompt {
    /// The number of its request.
    number: u64,
    ids: Vec<u32>,
}

/// The last prompts of recent conversations, the oldest first.
#[derive(Default)]
pub(crate) struct RecentPrompts(Mutex<VecDeque<SentPrompt>>);

impl RecentPrompts {
    /// Adds a prompt. Unless it goes on after an earlier one, this says where it leaves the most
    /// similar. The text has no part of a prompt, because it goes to the log.
    pub fn add(&self, number: u64, ids: &[u32]) -> Option<String> {
        let mut prompts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let matches = prompts.iter().map(|sent| common_prefix(&sent.ids, ids));
        let mut difference = None;
        if let Some((common, position)) = matches.zip(0..).max() {
            let sent = &prompts[position];
            let length = sent.ids.len();
            if length - common <= MAX_TAIL_TOKENS {
                prompts.remove(position);
            } else {
                difference = Some(format!(
                    "which stops matching that of request {} after {common} of its {length} tokens",
                    sent.number
                ));
            }
        }
        if prompts.len() == MAX_PROMPTS {
            prompts.pop_front();
        }
        let ids = ids.to_vec();
        prompts.push_back(SentPrompt { number, ids });
        difference
    }
}
