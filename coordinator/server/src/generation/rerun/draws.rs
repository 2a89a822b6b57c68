//! Notices a scored text whose lists do not draw its tokens.
//!
//! With a mask, a top-k, a penalty or a bias, no list can state another token than the model's own.
//! So a client sees that such a text is false, and never submits the job whose failure would start a
//! rerun.

use obelysk_net::service::generate::Prompt;
use obelysk_net::service::score::ScoredTokens;
use obelysk_protocol::circuit::decoding::Chooser;
use obelysk_protocol::circuit::descriptor::Int16Model;
use obelysk_protocol::circuit::lists::{SequenceLists, TokenMask};

/// A text with a token that its lists contradict.
#[derive(Debug)]
pub(in crate::generation) struct FalseDraw {
    pub(in crate::generation) text: Prompt,
    /// The token's index in the completion.
    pub(in crate::generation) index: usize,
    /// The masks of the part with that token, after a free one for each earlier token.
    pub(in crate::generation) masks: Vec<TokenMask>,
}

/// Follows the lists of one text.
#[derive(Debug)]
pub(in crate::generation) struct DrawCheck {
    text: Prompt,
    chooser: Chooser,
    vocab: u32,
    first_false: Option<FalseDraw>,
}

impl DrawCheck {
    /// Returns the check of a text that is scored, unless its lists can state any token.
    pub(in crate::generation) fn new(model: &Int16Model, text: &Prompt) -> Option<Self> {
        text.scoring.filter(|_| !text.finished)?;
        let decoding = (text.decoding().ok()).filter(|it| text.is_masked || !it.is_argmax())?;
        Some(Self {
            text: text.clone(),
            chooser: Chooser::new(&decoding, model, &text.ids, &text.completion).ok()?,
            vocab: model.vocab,
            first_false: None,
        })
    }

    pub(in crate::generation) fn add_masks(&mut self, masks: &[TokenMask]) {
        self.text.masks.extend(masks.iter().cloned());
    }

    /// Checks the next part. After the last one, returns the first false token, if there is one.
    pub(in crate::generation) fn observe(&mut self, part: &ScoredTokens) -> Option<FalseDraw> {
        let own_masks = self.text.next_masks(part.tokens.len());
        let lists = part.apply_to(&mut self.text).ok()?;
        let mut tokens = part.tokens.clone();
        let is_false = |&index: &usize| {
            let first = part.tokens.start;
            self.drawn(&lists, index, first, own_masks.get(index - first))
                != Some(self.text.completion[index])
        };
        let found = match part.too_far() {
            Some(token) => Some(token.index()),
            None => tokens.find(is_false),
        };
        if let Some(index) = found.filter(|_| self.first_false.is_none()) {
            let mut masks = vec![TokenMask::free(); part.tokens.start];
            masks.extend(own_masks);
            let text = self.text.without_masks();
            self.first_false = Some(FalseDraw { text, index, masks });
        }
        self.first_false.take_if(|_| self.text.finished)
    }

    /// Returns token `index` as the lists draw it. They begin at token `first`.
    fn drawn(
        &self,
        lists: &SequenceLists,
        index: usize,
        first: usize,
        mask: Option<&TokenMask>,
    ) -> Option<u32> {
        if let Some(rows) = &lists.bounded {
            return self
                .chooser
                .draw(index, rows.candidates.get(index - first)?, mask);
        }
        let served = self.text.completion[index];
        // Otherwise the circuit decides the token, and the job's failure starts the rerun.
        let Some(truncation) = lists.truncation else {
            return Some(served);
        };
        let list = lists.choice(true, index - first, served);
        truncation.choose(&list, &self.chooser.noise(index)?, self.vocab)
    }
}
