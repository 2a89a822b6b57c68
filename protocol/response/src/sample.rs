//! Draws the turns whose proofs a buyer demands, and bounds the false answers among the others.
//! Specified in `docs/specification/samples.md`. The caller supplies the randomness.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::str::FromStr;

/// Probabilities are multiples of the inverse of this number.
const ONE: u64 = 1 << 32;
/// A chance keeps this many of its leading bits, so that a tally has under 1,000 different ones.
const CHANCE_BITS: u32 = 6;
/// A share is counted in millionths, of which a percent has this many.
const PARTS_PER_PERCENT: u32 = 10_000;
const SHARE_PARTS: u32 = 100 * PARTS_PER_PERCENT;
/// The sums behind a chance lose one part in this many with each turn, and so follow the workload.
const WINDOW_TURNS: u64 = 256;
/// Those sums have this many bits of fraction, so that short turns decay too.
const FRACTION_BITS: u32 = 16;
/// The number of conversations that a history remembers, of each kind. A prompt of 32,768 tokens
/// takes 128 KiB.
const MAX_TEXTS: usize = 256;
/// A prefix is common once this many remembered conversations have it.
const COMMON_TEXTS: usize = 3;
/// Texts are compared in blocks of this many tokens, which is much faster than one by one.
const BLOCK_TOKENS: usize = 64;

/// A template may end a prompt with this many tokens that the next turn's does not repeat.
pub const MAX_TAIL_TOKENS: usize = 16;
/// The confidence of [`Tally::detectable`].
pub const CONFIDENCE_PERCENT: u32 = 99;
/// `ln(100) / 0.95` and `ln(20) / 0.95`, rounded up, in hundredths.
const BASE_THRESHOLD: u128 = 485;
const THRESHOLD_PER_OPEN_DEMAND: u128 = 316;

/// The part of all tokens that is to be proved. It parses from a percentage, such as `0.5%`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share(u32);

/// The text is not a share.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a share is a percentage from 0.0001% to 100%, with its sign, such as 1%")]
pub struct InvalidShare;

impl FromStr for Share {
    type Err = InvalidShare;

    fn from_str(text: &str) -> Result<Self, InvalidShare> {
        // Without the sign, `1` could mean one percent or everything.
        let number = text.strip_suffix('%').ok_or(InvalidShare)?;
        let percent: f64 = number.trim_end().parse().map_err(|_| InvalidShare)?;
        if !(0.0001..=100.0).contains(&percent) {
            return Err(InvalidShare);
        }
        Ok(Self((percent * f64::from(PARTS_PER_PERCENT)).round() as u32))
    }
}

impl fmt::Display for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}%", f64::from(self.0) / f64::from(PARTS_PER_PERCENT))
    }
}

/// The probability with which one turn is drawn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Chance(u64);

impl Chance {
    /// The chance of a turn that is always proved.
    pub const CERTAIN: Self = Self(ONE);

    fn rounded_down(parts: u64) -> Self {
        let parts = parts.clamp(1, ONE);
        let dropped_bits = (parts.ilog2() + 1).saturating_sub(CHANCE_BITS);
        Self(parts >> dropped_bits << dropped_bits)
    }

    /// Returns whether these random bits draw the turn.
    ///
    /// # Soundness
    /// The bits must be uniform and new for each turn. The server must be bound to its answer
    /// before it can learn anything about them.
    #[must_use]
    pub fn draws(self, random: u32) -> bool {
        u64::from(random) < self.0
    }

    /// Returns the chance as a number from 0 to 1.
    #[must_use]
    pub fn probability(self) -> f64 {
        self.0 as f64 / ONE as f64
    }
}

/// The estimated work of proving one turn.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Work {
    /// The tokens that its proof would have if every earlier turn had been proved.
    pub new_tokens: u64,
    /// The tokens that its proof has after only those that were demanded.
    pub unproved_tokens: u64,
    /// Those of the unproved tokens with which several other conversations begin too.
    pub common_tokens: u64,
}

/// The texts of one turn.
#[derive(Clone, Debug)]
pub struct TurnSize {
    /// The token ids of each prompt.
    pub prompts: Vec<Vec<u32>>,
    /// The number of answers to each prompt.
    pub choices_per_prompt: usize,
    /// The mean length of those answers.
    pub answer_tokens: usize,
}

impl Work {
    /// Returns the work of a turn. If its proofs can continue others, it joins their `history`.
    pub fn of_turn(turn: &TurnSize, mut history: Option<&mut History>) -> Self {
        let other_choices = turn.choices_per_prompt.saturating_sub(1) as u64;
        let mut work = Self::default();
        for prompt in &turn.prompts {
            let text_tokens = (prompt.len() + turn.answer_tokens) as u64;
            let whole = Self {
                new_tokens: text_tokens,
                unproved_tokens: text_tokens,
                common_tokens: 0,
            };
            // The other choices of a prompt can continue the proof of its first.
            let (first, other_tokens) = match &mut history {
                Some(history) => (
                    history.add(prompt, turn.answer_tokens),
                    turn.answer_tokens as u64,
                ),
                None => (whole, text_tokens),
            };
            work.new_tokens += first.new_tokens + other_choices * other_tokens;
            work.unproved_tokens += first.unproved_tokens + other_choices * other_tokens;
            work.common_tokens += first.common_tokens;
        }
        work
    }
}

/// Gives each turn its chance, so that the proved tokens follow a share.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Sampler {
    share: Share,
    /// The decaying sums of the turns' [`Work`].
    new_sum: u64,
    unproved_sum: u64,
    /// The share of all new tokens, less the turns that were proved for a common prefix, in
    /// millionths of a token.
    prefix_budget: i128,
}

impl Sampler {
    /// Starts without any turn.
    #[must_use]
    pub const fn new(share: Share) -> Self {
        Self {
            share,
            new_sum: 0,
            unproved_sum: 0,
            prefix_budget: 0,
        }
    }

    /// Returns the chance of the next turn.
    pub fn next_chance(&mut self, work: Work) -> Chance {
        let is_first = self.unproved_sum == 0;
        // The limit keeps a sum below 2^56.
        let add = |sum: u64, tokens: u64| {
            sum - sum / WINDOW_TURNS + (tokens.clamp(1, u32::MAX.into()) << FRACTION_BITS)
        };
        self.new_sum = add(self.new_sum, work.new_tokens);
        self.unproved_sum = add(self.unproved_sum, work.unproved_tokens.max(work.new_tokens));
        self.prefix_budget += i128::from(self.share.0) * i128::from(work.new_tokens);
        if is_first {
            // Its proof shows that the server proves at all.
            return Chance::CERTAIN;
        }
        if work.common_tokens > work.new_tokens && self.prefix_budget >= 0 {
            // A system prompt is proved only once, but would lower every chance until then.
            self.prefix_budget -= i128::from(SHARE_PARTS) * i128::from(work.unproved_tokens);
            return Chance::CERTAIN;
        }
        let budget = u128::from(ONE) * u128::from(self.share.0) * u128::from(self.new_sum);
        let cost = u128::from(SHARE_PARTS) * u128::from(self.unproved_sum);
        Chance::rounded_down((budget / cost) as u64)
    }
}

/// Returns the number of tokens with which two texts both begin.
#[must_use]
pub fn common_prefix(first: &[u32], second: &[u32]) -> usize {
    let blocks = first.chunks(BLOCK_TOKENS).zip(second.chunks(BLOCK_TOKENS));
    let equal_blocks = blocks.take_while(|(a, b)| a == b);
    let start: usize = equal_blocks.map(|(block, _)| block.len()).sum();
    let pairs = first[start..].iter().zip(&second[start..]);
    start + pairs.take_while(|(a, b)| a == b).count()
}

/// An earlier turn. A receipt has no token ids, so only its answer's length is known.
#[derive(Serialize, Deserialize)]
struct Text {
    prompt: Vec<u32>,
    answer_tokens: usize,
}

/// The last turns of recent conversations, the oldest first.
#[derive(Default, Serialize, Deserialize)]
struct Texts(VecDeque<Text>);

impl Texts {
    /// Returns the number of tokens that a prompt shares with each text's prompt.
    fn prefixes(&self, prompt: &[u32]) -> Vec<usize> {
        let texts = self.0.iter();
        texts
            .map(|text| common_prefix(&text.prompt, prompt))
            .collect()
    }

    /// Estimates how many tokens a proof can inherit, given its prompt's [`Self::prefixes`].
    fn inheritable(&self, prompt: &[u32], prefixes: &[usize]) -> usize {
        let shared = |(text, &common): (&Text, &usize)| match common == text.prompt.len() {
            // A prompt that goes on after an earlier one usually goes on with its answer.
            true => common.saturating_add(text.answer_tokens),
            false => common,
        };
        let longest = self.0.iter().zip(prefixes).map(shared).max().unwrap_or(0);
        // A prompt's last token is always proved.
        longest.min(prompt.len().saturating_sub(1))
    }

    /// Adds a turn in place of those that it goes on from.
    fn add(&mut self, prompt: &[u32], prefixes: &[usize], answer_tokens: usize) {
        let mut prefixes = prefixes.iter();
        self.0.retain(|text| {
            let tail = text.prompt.len() - prefixes.next().unwrap_or(&0);
            tail > 0 && (tail > MAX_TAIL_TOKENS || prompt.len() <= text.prompt.len())
        });
        if self.0.len() == MAX_TEXTS {
            self.0.pop_front();
        }
        self.0.push_back(Text {
            prompt: prompt.to_vec(),
            answer_tokens,
        });
    }
}

/// Estimates the work of turns whose proofs can continue each other.
#[derive(Default, Serialize, Deserialize)]
pub struct History {
    answered: Texts,
    demanded: Texts,
}

impl History {
    /// Adds a turn, and returns its work.
    pub fn add(&mut self, prompt: &[u32], answer_tokens: usize) -> Work {
        let proved = self
            .demanded
            .inheritable(prompt, &self.demanded.prefixes(prompt));
        let mut prefixes = self.answered.prefixes(prompt);
        let known = self.answered.inheritable(prompt, &prefixes).max(proved);
        self.answered.add(prompt, &prefixes, answer_tokens);
        prefixes.sort_unstable();
        let common = prefixes.into_iter().nth_back(COMMON_TEXTS - 1).unwrap_or(0);
        let tokens = prompt.len().saturating_add(answer_tokens);
        Work {
            new_tokens: (tokens - known) as u64,
            unproved_tokens: (tokens - proved) as u64,
            common_tokens: common.saturating_sub(proved) as u64,
        }
    }

    /// Notes that the proof of a turn is demanded, so that later ones can continue it.
    pub fn add_demand(&mut self, prompt: &[u32], answer_tokens: usize) {
        let prefixes = self.demanded.prefixes(prompt);
        self.demanded.add(prompt, &prefixes, answer_tokens);
    }
}

/// The counts from which a sample's statement follows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally {
    /// The number of answers that had each chance.
    chances: BTreeMap<Chance, u64>,
    /// The number of answers that were drawn.
    pub demanded: u64,
    /// The number of those that a proof has shown to be the model's.
    pub proved: u64,
}

impl Tally {
    /// Counts an answer.
    pub fn add(&mut self, chance: Chance, is_drawn: bool) {
        *self.chances.entry(chance).or_default() += 1;
        self.demanded += u64::from(is_drawn);
    }

    /// Returns the number of answers.
    #[must_use]
    pub fn answers(&self) -> u64 {
        self.chances.values().copied().fold(0, u64::saturating_add)
    }

    /// Returns the number of demands without a proof, for whatever reason.
    #[must_use]
    pub const fn open(&self) -> u64 {
        self.demanded.saturating_sub(self.proved)
    }

    /// Returns a number that the false answers stay below, with [`CONFIDENCE_PERCENT`], or `None`
    /// if the sample is too small to show anything. The confidence covers all calls together.
    ///
    /// # Soundness
    /// Each answer must have been [drawn](Chance::draws) with the chance that was counted, and no
    /// demand may count as proved without a valid proof of exactly its answer.
    #[must_use]
    pub fn detectable(&self) -> Option<u64> {
        let hundredths = BASE_THRESHOLD + THRESHOLD_PER_OPEN_DEMAND * u128::from(self.open());
        let mut missing = (hundredths * u128::from(ONE)).div_ceil(100);
        let mut answers = 0u64;
        // The server may know every chance, and fake the answers with the smallest.
        for (chance, &count) in &self.chances {
            let parts = u128::from(chance.0.min(ONE));
            let sum = parts * u128::from(count);
            if sum >= missing {
                return Some(answers.saturating_add(missing.div_ceil(parts) as u64));
            }
            missing -= sum;
            answers = answers.saturating_add(count);
        }
        None
    }
}

/// The statement of what the sample has shown, for a server that has not been caught.
impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (answers, proved, open) = (self.answers(), self.proved, self.open());
        write!(f, "{proved} of {answers} answers are proved")?;
        if open > 0 {
            write!(f, ", and the server owes the proofs of {open}")?;
        }
        let Some(detectable) = self.detectable() else {
            return f.write_str("; the sample is too small to say more");
        };
        // Rounding up keeps the statement true.
        let permille = (u128::from(detectable) * 1000).div_ceil(answers.into());
        let percent = permille as f64 / 10.0;
        let debt = if open > 0 { "more proofs" } else { "a proof" };
        write!(
            f,
            "; a server that faked {detectable} of these answers ({percent}%) would have been \
             caught, or would owe {debt}, with probability {CONFIDENCE_PERCENT}%"
        )
    }
}
