//! Records what each stage answered for a text. The coordinator relays all rows and tokens, so this
//! record depends on nothing that a node or a client says later. If the text cannot be proved, a
//! [rerun](super::rerun) compares the record with other nodes' answers.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::{Duration, Instant};

use obelysk_net::identity::NodeKeyId;
use obelysk_net::service::generate::Prompt;
use obelysk_net::service::score::ScoredTokens;
use obelysk_protocol::circuit::lists::TokenMask;

use crate::accounts::Owner;

/// Memory for the records of one model: about 300,000 tokens through five stages.
const MAX_HISTORY_BYTES: usize = 32 << 20;
/// Maximum number of records of one model, because every new job searches them.
const MAX_HISTORY_TEXTS: usize = 16_384;

/// The first half of a BLAKE3 digest.
pub(super) type Fingerprint = [u8; 16];

pub(super) fn fingerprint(bytes: &[u8]) -> Fingerprint {
    let digest = blake3::hash(bytes);
    std::array::from_fn(|i| digest.as_bytes()[i])
}

/// Returns `None` if there are no masks.
pub(super) fn masks_fingerprint(masks: &[TokenMask]) -> Option<Fingerprint> {
    let mut bytes = Vec::new();
    for mask in masks {
        bytes.extend(mask.words().len().to_le_bytes());
        bytes.extend(mask.words().iter().flat_map(|word| word.to_le_bytes()));
    }
    (!masks.is_empty()).then(|| fingerprint(&bytes))
}

pub(super) fn lists_fingerprint(part: &ScoredTokens) -> Fingerprint {
    fingerprint(&serde_json::to_vec(part).unwrap_or_default())
}

/// A result of the last stage.
#[derive(Debug, Clone)]
pub(super) enum Answer {
    /// It chose this token of the completion, from all tokens or from a mask.
    Token {
        index: usize,
        mask: Option<Fingerprint>,
    },
    /// It listed these tokens of the completion.
    Lists {
        tokens: Range<usize>,
        masks: Option<Fingerprint>,
        lists: Fingerprint,
    },
}

impl Answer {
    /// Returns the last row of `text` on which the answer depends.
    pub(super) const fn row(&self, text: &Prompt) -> usize {
        let end = match self {
            Self::Token { index, .. } => *index + 1,
            Self::Lists { tokens, .. } => tokens.end,
        };
        (text.ids.len() + end).saturating_sub(2)
    }
}

/// The outputs of one route's stages for a sequence.
#[derive(Debug, Default)]
pub(super) struct Outputs {
    /// The rows that left each stage but the last.
    pub(super) rows: Vec<Vec<Fingerprint>>,
    /// The results of the last stage, in order.
    pub(super) answers: Vec<Answer>,
}

impl Outputs {
    /// Records a stage's rows from `start` on. They replace those of a rejected draft.
    pub(super) fn record_rows<'a>(
        &mut self,
        stage: usize,
        start: usize,
        rows: impl Iterator<Item = &'a [u8]>,
    ) {
        if self.rows.len() <= stage {
            self.rows.resize(stage + 1, Vec::new());
        }
        // After a gap, the rows would be compared with the wrong ones.
        if start <= self.rows[stage].len() {
            self.rows[stage].truncate(start);
            self.rows[stage].extend(rows.map(fingerprint));
        }
    }

    /// Returns the first `count` rows, and no answers.
    pub(super) fn first_rows(&self, count: usize) -> Self {
        let first = |rows: &Vec<Fingerprint>| rows[..count.min(rows.len())].to_vec();
        Self {
            rows: self.rows.iter().map(first).collect(),
            answers: Vec::new(),
        }
    }
}

/// A node, and the segments that it ran.
#[derive(Debug, Clone)]
pub(super) struct Author {
    pub(super) node: NodeKeyId,
    pub(super) segments: Range<u32>,
}

/// The part that one route had in a text. A text that moved has several.
#[derive(Debug)]
pub(super) struct Provenance {
    owner: Owner,
    pub(super) text: Prompt,
    pub(super) authors: Vec<Author>,
    /// Number of rows on which the answers depend.
    pub(super) rows: usize,
    pub(super) outputs: Outputs,
    /// The text's index in the job that took the record. The job states the masks, which are too large
    /// to record.
    pub(super) index_in_job: usize,
    pub(super) recorded_at: Instant,
}

impl Provenance {
    /// Takes the answers out of `outputs`. Returns `None` if there are none, or rows are missing.
    pub(super) fn take(
        owner: Owner,
        text: &Prompt,
        authors: &[Author],
        outputs: &mut Outputs,
    ) -> Option<Self> {
        let rows = outputs.answers.last()?.row(text) + 1;
        let mut own = outputs.first_rows(rows);
        own.answers = std::mem::take(&mut outputs.answers);
        let is_complete =
            own.rows.len() + 1 == authors.len() && own.rows.iter().all(|own| own.len() == rows);
        is_complete.then(|| Self {
            owner,
            text: text.without_masks(),
            authors: authors.to_vec(),
            rows,
            outputs: own,
            index_in_job: 0,
            recorded_at: Instant::now(),
        })
    }

    /// Returns whether the last stage chose this token of the completion.
    pub(super) fn has_chosen(&self, token: usize) -> bool {
        let mut answers = self.outputs.answers.iter();
        answers.any(|answer| matches!(answer, Answer::Token { index, .. } if *index == token))
    }

    fn bytes(&self) -> usize {
        size_of_val(self.text.ids.as_slice())
            + self.text.decoding_words.as_deref().map_or(0, size_of_val)
            + size_of_val(self.text.completion.as_slice())
            + size_of_val(self.outputs.answers.as_slice())
            + self.outputs.rows.len() * self.rows * size_of::<Fingerprint>()
    }
}

/// The records of one model that wait for a job, oldest first.
#[derive(Debug, Default)]
pub(super) struct History {
    records: VecDeque<Provenance>,
    bytes: usize,
}

impl History {
    pub(super) fn push(&mut self, record: Provenance) {
        self.bytes += record.bytes();
        self.records.push_back(record);
        while (self.bytes > MAX_HISTORY_BYTES || self.records.len() > MAX_HISTORY_TEXTS)
            && let Some(oldest) = self.records.pop_front()
        {
            self.bytes -= oldest.bytes();
        }
    }

    pub(super) fn expire(&mut self, max_age: Duration) {
        let is_old = |record: &mut Provenance| record.recorded_at.elapsed() > max_age;
        while let Some(oldest) = self.records.pop_front_if(is_old) {
            self.bytes -= oldest.bytes();
        }
    }

    /// Removes and returns a credential's records of these texts, their beginnings or extensions.
    pub(super) fn take(&mut self, owner: Owner, texts: &[Prompt]) -> Vec<Provenance> {
        let mut by_prompt: BTreeMap<&[u32], Vec<usize>> = BTreeMap::new();
        for (index, text) in texts.iter().enumerate() {
            by_prompt.entry(&text.ids).or_default().push(index);
        }
        let mut taken = Vec::new();
        for mut record in std::mem::take(&mut self.records) {
            let same_prompt = by_prompt.get(record.text.ids.as_slice());
            let found = same_prompt.into_iter().flatten().find(|&&index| {
                let mut pairs = texts[index].completion.iter().zip(&record.text.completion);
                texts[index].sampling == record.text.sampling && pairs.all(|(a, b)| a == b)
            });
            if let Some(&index) = found.filter(|_| record.owner == owner) {
                self.bytes -= record.bytes();
                record.index_in_job = index;
                taken.push(record);
            } else {
                self.records.push_back(record);
            }
        }
        taken
    }
}
