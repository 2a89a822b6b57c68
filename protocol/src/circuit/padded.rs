//! Defines *padded* statements (`docs/specification/padded.md`). Their circuits depend only on a [`Class`], so a few
//! keys cover all greedy answers of a model.
//!
//! The header of a padded statement describes rows, and its one sequence claims nothing. The true lengths are in its
//! output, so read such a statement through [`unpadded`].

#[cfg(test)]
mod tests;

use super::descriptor::Descriptor;
use super::input::{PublicInput, Sequence};
use super::lists::{
    self, HeadRow, ListsError, MAX_MASKED_LOGITS, SequenceLists, TokenMask, from_pair, to_pair,
};
use std::borrow::Cow;

/// The format of token lists in which a compressed proof states its choices.
pub const CHOICES_FORMAT: u32 = 5;
/// The format of a padded statement's token lists.
pub const PADDED_FORMAT: u32 = 6;
/// Maximum number of allowed tokens, over all positions of an answer.
pub const MAX_CHOICE_IDS: usize = 128;
/// Only this many of an answer's first positions can have choices. They are all in the head's first block.
pub const CHOICE_POSITIONS: u32 = 64;

/// The numbers of rows. Each is a whole number of token blocks, unless the model's positions lower it.
const CLASS_ROWS: [u32; 12] = [
    64, 128, 192, 256, 384, 512, 768, 1024, 1536, 2048, 3072, 4096,
];
/// The numbers of checked rows.
const CLASS_CHECKED_ROWS: [u32; 4] = [8, 64, 256, 1024];

/// The sizes on which the circuits of a padded statement depend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Class {
    /// The rows of the embedding and of each layer.
    pub rows: u32,
    /// The rows of the head.
    pub checked: u32,
}

impl Class {
    /// Creates a class, which need not be one of any model.
    #[must_use]
    pub const fn new(rows: u32, checked: u32) -> Self {
        Self { rows, checked }
    }

    /// Returns a model's classes, in order.
    #[must_use]
    pub fn all(descriptor: &Descriptor) -> Vec<Self> {
        Self::up_to_positions(descriptor.positions())
    }

    pub(super) fn up_to_positions(positions: u32) -> Vec<Self> {
        // The last id has no row, but needs a position.
        let max_rows = positions.saturating_sub(1);
        let with_rows = |rows: u32| CLASS_CHECKED_ROWS.map(|it| Self::new(rows, it.min(rows)));
        let rows = CLASS_ROWS.iter().map(|&rows| rows.min(max_rows));
        let mut classes: Vec<_> = rows.flat_map(with_rows).collect();
        classes.sort_unstable();
        classes.dedup();
        classes
    }

    /// Returns the class to which a sequence belongs: the model's first that holds it.
    ///
    /// # Errors
    /// [`ListsError::NotPaddable`] if there is none.
    pub fn of(descriptor: &Descriptor, sequence: &Sequence) -> Result<Self, ListsError> {
        let mut classes = Self::all(descriptor).into_iter();
        let class = classes.find(|class| class.holds(sequence));
        class.ok_or(ListsError::NotPaddable(
            "it can have at most 4,096 tokens before its last, and at most 1,024 in its answer",
        ))
    }

    /// Returns whether the class has room for a sequence.
    #[must_use]
    pub fn holds(self, sequence: &Sequence) -> bool {
        let ids = u64::from(sequence.prompt) + u64::from(sequence.completion);
        sequence.sampling.is_none()
            && sequence.prompt >= 1
            && (1..=self.checked).contains(&sequence.completion)
            && ids <= u64::from(self.rows) + 1
    }

    /// Returns the statement from which the keys of this class are derived. All its checked rows are real, so its head
    /// shows where each of them reads its token.
    #[must_use]
    pub fn blank(self) -> Padded {
        Padded {
            class: self,
            ids: vec![0; self.rows as usize + 1],
            sequence: Sequence::greedy(1, self.checked),
            choices: Choices::default(),
        }
    }
}

/// The tokens that are allowed at some of an answer's first positions, as ascending pairs of position and id.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Choices(Vec<[u32; 2]>);

impl Choices {
    /// Returns the choices that give these masks of an answer's tokens.
    ///
    /// # Errors
    /// [`ListsError::NotPaddable`] if the masks allow too many tokens, or constrain a late position.
    pub fn of_masks(masks: &[TokenMask]) -> Result<Self, ListsError> {
        let masked = || (0u32..).zip(masks).filter(|(_, mask)| !mask.is_free());
        let count: usize = masked().map(|(_, mask)| mask.count() as usize).sum();
        if count > MAX_CHOICE_IDS || masked().any(|(position, _)| position >= CHOICE_POSITIONS) {
            return Err(ListsError::NotPaddable(
                "its constraint can allow at most 128 tokens in all, at the first 64 positions",
            ));
        }
        let mut pairs = Vec::new();
        for (position, mask) in masked() {
            let ids = (0..32 * mask.words().len() as u32).filter(|&id| mask.allows(id));
            pairs.extend(ids.map(|id| [position, id]));
        }
        Ok(Self(pairs))
    }

    /// Reads the pair with the format and the count, and the choices. Returns the values after them too.
    fn read<'a>(values: &'a [i64], answer: &[u32]) -> Result<(Self, &'a [i64]), ListsError> {
        let (&first, values) = values.split_first().ok_or(CUT_OFF)?;
        let [format, count] = to_pair(first);
        require(format == CHOICES_FORMAT, "the choices have another format")?;
        require(
            count as usize <= MAX_CHOICE_IDS,
            "there are too many choices",
        )?;
        let (own, rest) = values.split_at_checked(count as usize).ok_or(CUT_OFF)?;
        let pairs: Vec<_> = own.iter().copied().map(to_pair).collect();
        let ascend = pairs.is_sorted_by(|a, b| a < b);
        require(ascend, "choices are repeated or out of order")?;
        for own in pairs.chunk_by(|a, b| a[0] == b[0]) {
            let [position, largest_id] = own[own.len() - 1];
            let fits = (largest_id as usize) < MAX_MASKED_LOGITS;
            require(fits, "a token is outside the vocabulary")?;
            let served = answer.get(position as usize);
            let served = served.filter(|_| position < CHOICE_POSITIONS);
            let served = *served.ok_or(ListsError::Malformed("a row does not exist"))?;
            let has_served = own.contains(&[position, served]);
            require(has_served, "a mask omits its served token")?;
        }
        Ok((Self(pairs), rest))
    }

    /// Returns each position with an id that it allows, in order.
    #[must_use]
    pub fn pairs(&self) -> &[[u32; 2]] {
        &self.0
    }

    /// Returns the output values of a compressed proof with these choices.
    #[must_use]
    pub fn values(&self) -> Vec<i64> {
        let first = (!self.0.is_empty()).then_some(self.first_pair());
        first
            .iter()
            .chain(&self.0)
            .copied()
            .map(from_pair)
            .collect()
    }

    const fn first_pair(&self) -> [u32; 2] {
        [CHOICES_FORMAT, self.0.len() as u32]
    }

    /// Returns the ordinary token lists that state these choices for an answer of `length` tokens.
    fn lists(&self, length: u32) -> Vec<i64> {
        let mut masks = vec![TokenMask::free(); length as usize];
        for own in self.0.chunk_by(|a, b| a[0] == b[0]) {
            masks[own[0][0] as usize] = own.iter().map(|&[_, id]| id).collect();
        }
        lists::encode(&[SequenceLists::masked(masks)])
    }
}

/// One greedy answer, in the rows of a class.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Padded {
    class: Class,
    /// The prompt, the answer and the filler.
    ids: Vec<u32>,
    sequence: Sequence,
    choices: Choices,
}

impl Padded {
    /// Pads an ordinary statement to the class to which it belongs.
    ///
    /// # Errors
    /// [`ListsError::NotPaddable`] unless it is one greedy and exact answer, whose masks fit as choices.
    pub fn new(descriptor: &Descriptor, input: &PublicInput) -> Result<Self, ListsError> {
        let sequence = only_sequence(input).ok_or(ListsError::NotPaddable(
            "it must be a single greedy answer, without a batch or a temperature",
        ))?;
        Self::in_class(Class::of(descriptor, &sequence)?, input)
    }

    /// Like [`Self::new`], for any class that holds the sequence.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn in_class(class: Class, input: &PublicInput) -> Result<Self, ListsError> {
        let sequence = only_sequence(input).filter(|sequence| class.holds(sequence));
        let sequence = sequence.ok_or(NO_ROOM)?;
        let lists = lists::decode(input)?.pop().unwrap_or_default();
        if lists != SequenceLists::masked(lists.masks.clone()) {
            return Err(ListsError::NotPaddable(
                "it must be the model's exact answer, without log-probabilities, penalties or a bias",
            ));
        }
        // Activations of real text are the least likely to leave the model's ranges.
        let ids = input.ids.iter().copied().cycle();
        Ok(Self {
            class,
            ids: ids.take(class.rows as usize + 1).collect(),
            sequence,
            choices: Choices::of_masks(&lists.masks)?,
        })
    }

    /// Reads a statement that announces [`PADDED_FORMAT`], and checks all that does not depend on the model. Returns
    /// `None` for any other statement.
    ///
    /// # Errors
    /// [`ListsError::Malformed`].
    pub fn read(input: &PublicInput) -> Result<Option<Self>, ListsError> {
        let Some(class) = announced_class(input) else {
            return Ok(None);
        };
        let [_, lengths, choices @ ..] = &input.output[..] else {
            return Err(CUT_OFF);
        };
        let [prompt, completion] = to_pair(*lengths);
        let sequence = Sequence::greedy(prompt, completion);
        if !class.holds(&sequence) {
            return Err(NO_ROOM);
        }
        let answer = input.ids.get(prompt as usize..).unwrap_or_default();
        let answer = answer.get(..completion as usize).ok_or(NO_ROOM)?;
        let padded = Self {
            class,
            ids: input.ids.clone(),
            sequence,
            choices: Choices::read(choices, answer)?.0,
        };
        let is_canonical = padded.input() == *input;
        require(is_canonical, "the padded statement is not canonical")?;
        Ok(Some(padded))
    }

    /// Returns the statement as a proof's header has it.
    #[must_use]
    pub fn input(&self) -> PublicInput {
        let first = [
            [PADDED_FORMAT, self.class.checked],
            [self.sequence.prompt, self.sequence.completion],
            self.choices.first_pair(),
        ];
        // The seed absorbs as many words with any choices, so that one circuit can derive it.
        let mut choices = self.choices.0.clone();
        choices.resize(MAX_CHOICE_IDS, [0; 2]);
        PublicInput {
            ids: self.ids.clone(),
            sequences: vec![Sequence::greedy(self.class.rows, 1)],
            output: first.into_iter().chain(choices).map(from_pair).collect(),
        }
    }

    /// Returns the class.
    #[must_use]
    pub const fn class(&self) -> Class {
        self.class
    }

    /// Returns the lengths of the prompt and of the answer.
    #[must_use]
    pub const fn sequence(&self) -> Sequence {
        self.sequence
    }

    /// Returns the statement as a compressed proof has it: without filler, and with the choices as its output.
    #[must_use]
    pub fn claimed(&self) -> PublicInput {
        let length = (self.sequence.prompt + self.sequence.completion) as usize;
        PublicInput {
            ids: self.ids[..length].to_vec(),
            sequences: vec![self.sequence],
            output: self.choices.values(),
        }
    }

    /// Returns the ordinary statement with the same meaning.
    #[must_use]
    pub fn ordinary(&self) -> PublicInput {
        PublicInput {
            output: self.choices.lists(self.sequence.completion),
            ..self.claimed()
        }
    }

    /// Returns the real rows of the head. The first always has a mask, so that the circuit has the columns for any
    /// choices.
    pub(super) fn head_rows(&self) -> Result<Vec<HeadRow>, ListsError> {
        let mut rows = lists::head_rows(&self.ordinary())?;
        if let Some(first) = rows.first_mut() {
            first.mask.get_or_insert_with(TokenMask::free);
        }
        Ok(rows)
    }
}

const CUT_OFF: ListsError = ListsError::Malformed("they are cut off");
const NO_ROOM: ListsError = ListsError::Malformed("the class does not hold the sequence");

fn require(condition: bool, reason: &'static str) -> Result<(), ListsError> {
    condition.then_some(()).ok_or(ListsError::Malformed(reason))
}

/// Returns the sequence of a statement that has a single greedy one, which covers its ids.
fn only_sequence(input: &PublicInput) -> Option<Sequence> {
    let [sequence] = input.sequences[..] else {
        return None;
    };
    let length = u64::from(sequence.prompt) + u64::from(sequence.completion);
    (sequence.sampling.is_none() && length == input.ids.len() as u64).then_some(sequence)
}

/// Returns the class that a statement announces, if it is padded. It is not validated.
#[must_use]
pub fn announced_class(input: &PublicInput) -> Option<Class> {
    let [_, checked] = to_pair(*input.output.first()?);
    let rows = u32::try_from(input.tokens()).unwrap_or(u32::MAX);
    (lists::format(input) == Some(PADDED_FORMAT)).then_some(Class::new(rows, checked))
}

/// Returns whether a padded statement, or that of its compressed proof, announces choices. It is not validated.
pub(super) fn has_choices(input: &PublicInput) -> bool {
    match lists::format(input) {
        Some(PADDED_FORMAT) => input.output.get(2).is_some_and(|&it| to_pair(it)[1] > 0),
        format => format == Some(CHOICES_FORMAT),
    }
}

/// Returns the ordinary statement that means the same as a padded one, or as that of a compressed proof with choices.
/// Any other statement is returned as it is.
///
/// # Errors
/// [`ListsError::Malformed`].
pub fn unpadded(input: &PublicInput) -> Result<Cow<'_, PublicInput>, ListsError> {
    if let Some(padded) = Padded::read(input)? {
        return Ok(Cow::Owned(padded.ordinary()));
    }
    if !has_choices(input) {
        return Ok(Cow::Borrowed(input));
    }
    let sequence = only_sequence(input);
    let sequence = sequence.ok_or(ListsError::Malformed("choices need one greedy answer"))?;
    let (choices, _) = Choices::read(&input.output, &input.ids[sequence.prompt as usize..])?;
    let is_canonical = choices.values() == input.output;
    require(is_canonical, "the choices are not canonical")?;
    Ok(Cow::Owned(PublicInput {
        output: choices.lists(sequence.completion),
        ..input.clone()
    }))
}
