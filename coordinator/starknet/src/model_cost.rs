//! Decides before any proving whether the contract can verify a model or a job, and what that
//! costs. Contacts no node.

use crate::ChainError;
use crate::fee::{Bid, Bound, Bounds, MAX_L2_GAS, MIN_L2_PRICE, strk, strk_rounded_up};
use crate::forecast::{Forecast, JOIN_LABEL, input_error};
use crate::network::Network;
use crate::session::MAX_STEPS;
use obelysk_chain::calls::{self, Limits, MAX_CALL};
use obelysk_chain::{Program, ProgramError, Shape, approximate_programs, programs};
use obelysk_protocol::circuit::descriptor::MAX_INT8_TOKENS;
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_protocol::transcript::{HashSuite as _, Poseidon252};
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::registered::Registered;
use serde::Serialize;
use std::fmt;

/// Length of the text by whose cost models are compared, in tokens.
const TYPICAL_TOKENS: u32 = 64;
/// Half of a forecast text is its answer, up to this many tokens.
const MAX_ANSWER_TOKENS: u32 = 64;
/// Rows in the smallest block of a long text. The size of a call changes with the number of blocks.
const BLOCK_ROWS: u32 = 64;
/// A submission uses at least this share of its estimated gas, in percent.
pub(crate) const MIN_USED_PERCENT: u128 = 85;

/// Returns the reason why the contract verifies no proof of this kind of registration, if any.
#[must_use]
pub fn unsupported(model: &Registered) -> Option<String> {
    let reason = if model.descriptor.is_classifier() {
        "the model is a classifier, whose label the contract cannot verify"
    } else if model.suite() != Poseidon252::ID {
        "the verifier of whole proofs needs a model with public weights, registered with --suite poseidon252"
    } else {
        return None;
    };
    Some(reason.to_owned())
}

/// The estimated cost of submitting one proof.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct JobCost {
    /// Number of tokens in all prompts and answers.
    pub tokens: u64,
    /// Number of transactions from an account that is charged by gas, without the one that
    /// registers the model.
    pub transactions: usize,
    /// Their L2 gas.
    pub l2_gas: u64,
    /// Whether each segment has its own opening, which costs more than these figures.
    pub(crate) is_lower_bound: bool,
}

impl JobCost {
    /// Returns the cost of an input's compressed proof, which takes this much gas.
    #[must_use]
    pub fn compressed(input: &PublicInput, l2_gas: u64) -> Self {
        Self {
            tokens: input.ids.len() as u64,
            transactions: 3,
            l2_gas,
            is_lower_bound: false,
        }
    }

    /// Estimates the cost of the proof of an input.
    ///
    /// # Errors
    /// The reason why that proof could not be submitted, and what to change.
    pub fn new(model: &Registered, input: &PublicInput, mode: Mode) -> Result<Self, ChainError> {
        let is_lower_bound = model.opens_each(mode);
        let shape = Shape::of(input);
        Self::of_shape(model, &shape, is_lower_bound, Limits::PATCHED, programs)
    }

    fn of_shape(
        model: &Registered,
        shape: &Shape,
        is_lower_bound: bool,
        limits: Limits,
        programs: fn(&Registered, &Shape) -> Result<Vec<Program>, ProgramError>,
    ) -> Result<Self, ChainError> {
        if let Some(reason) = unsupported(model) {
            return Err(ChainError::Input(reason));
        }
        model.opening().validate().map_err(input_error)?;
        let programs = programs(model, shape).map_err(input_error)?;
        calls::check_contract_limits(model, programs.len()).map_err(input_error)?;
        let forecast = Forecast::at_typical_positions(model, shape, &programs, limits)?;
        let cost = Self {
            tokens: shape.ids(),
            transactions: forecast.transactions(),
            l2_gas: forecast.l2_gas(),
            is_lower_bound,
        };
        match cost.exceeded_limit(&forecast) {
            Some(limit) => Err(input_error(format!("with {} tokens, {limit}", cost.tokens))),
            None => Ok(cost),
        }
    }

    fn exceeded_limit(&self, forecast: &Forecast) -> Option<String> {
        const SHORTEN: &str = "prove fewer tokens at once, or use a smaller model";
        for ((label, felts), &gas) in forecast.calls.iter().zip(forecast.call_gas()) {
            let remedy = match label.as_str() {
                JOIN_LABEL if self.is_lower_bound => continue,
                JOIN_LABEL => "register the model with --for starknet",
                _ => SHORTEN,
            };
            if *felts > MAX_CALL {
                return Some(format!(
                    "the call `{label}` needs {felts} felts, but a transaction holds {MAX_CALL}: \
                     {remedy}"
                ));
            }
            if gas > MAX_L2_GAS {
                return Some(format!(
                    "the call `{label}` needs about {gas} L2 gas, but a transaction may use \
                     {MAX_L2_GAS}: {remedy}"
                ));
            }
        }
        (self.transactions > MAX_STEPS)
            .then(|| format!("a proof needs more than {MAX_STEPS} transactions: {SHORTEN}"))
    }

    /// Returns the spending limit in fri that a submission needs at a network's lowest gas price, if it has
    /// one. A limit must cover the margins and the tip too.
    ///
    /// # Errors
    /// The reason why `max_fee` is too low, even if the gas is overestimated.
    pub fn needed_limit(
        &self,
        network: &Network,
        bid: Bid,
        max_fee: Option<u128>,
    ) -> Result<Option<u128>, String> {
        let usage = Bounds {
            l2_gas: Bound {
                amount: self.l2_gas,
                price: MIN_L2_PRICE,
            },
            ..Bounds::default()
        };
        let max_gas = MAX_L2_GAS.saturating_mul(self.transactions as u64);
        let needed = network
            .public_name()
            .map(|_| bid.cost(&bid.add_margins(&usage, max_gas)));
        match needed.zip(max_fee) {
            Some((needed, limit)) if needed / 100 * MIN_USED_PERCENT > limit => Err(format!(
                "with its margins it could cost about {} STRK at the lowest gas price, but the spending limit is {} \
                 for each proof: raise --max-fee, or lower --price-margin",
                strk_rounded_up(needed),
                strk(limit)
            )),
            _ => Ok(needed),
        }
    }

    fn lowest_public_fee(&self) -> u128 {
        u128::from(self.l2_gas) * MIN_L2_PRICE
    }
}

impl fmt::Display for JobCost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} {} transactions, {:.2} G of L2 gas, {} STRK at the lowest public price",
            if self.is_lower_bound {
                "at least"
            } else {
                "about"
            },
            self.transactions,
            self.l2_gas as f64 / 1e9,
            strk_rounded_up(self.lowest_public_fee())
        )
    }
}

/// The cost of a model's proofs in mode 2, and the longest text that can be submitted. Half of each
/// text, up to 64 tokens, is the answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ModelCost {
    /// A text of 64 tokens, or the longest if that is shorter.
    pub typical: JobCost,
    /// The longest text, rounded down to whole blocks of rows.
    pub longest: JobCost,
}

impl ModelCost {
    /// Estimates the costs from a registration, whose roots may be blank.
    ///
    /// # Errors
    /// The reason why not even the shortest text can be submitted.
    pub fn new(model: &Registered) -> Result<Self, ChainError> {
        let is_decoder = model.descriptor.generates();
        // In mode 2, no segment has its own opening.
        let is_lower_bound = false;
        let cost = |tokens: u32| {
            let answer = (tokens / 2).min(MAX_ANSWER_TOKENS);
            let shape = if is_decoder {
                Shape::Sequences(vec![Sequence::greedy(tokens - answer, answer)])
            } else {
                Shape::Text(tokens as usize)
            };
            // These programs are copies of each other, so patches would save too much.
            JobCost::of_shape(
                model,
                &shape,
                is_lower_bound,
                Limits::FULL,
                approximate_programs,
            )
        };
        let typical_tokens = TYPICAL_TOKENS.min(model.descriptor.positions());
        let typical = cost(typical_tokens).ok();
        // A decoder's last token has no row.
        let tokens_of =
            |rows: u32| (rows + u32::from(is_decoder)).min(model.descriptor.positions());
        let mut longest = typical.map_or_else(|| cost(tokens_of(1)), Ok)?;
        let first_rows = typical.map_or(1, |_| typical_tokens) + 1;
        let has_blocks = model.descriptor.int16().is_some();
        let is_full =
            |rows: &u32| rows.is_power_of_two() || has_blocks && rows.is_multiple_of(BLOCK_ROWS);
        let mut lengths: Vec<u32> = (first_rows..=MAX_INT8_TOKENS as u32)
            .filter(is_full)
            .map(tokens_of)
            .filter(|&tokens| u64::from(tokens) > longest.tokens)
            .collect();
        lengths.dedup();
        // The longest text usually fits, so the bisection starts with it.
        let mut untried = lengths.as_slice();
        let mut next = untried.len().saturating_sub(1);
        while let Some(&tokens) = untried.get(next) {
            untried = if let Ok(found) = cost(tokens) {
                longest = found;
                &untried[next + 1..]
            } else {
                &untried[..next]
            };
            next = untried.len() / 2;
        }
        Ok(Self {
            typical: typical.unwrap_or(longest),
            longest,
        })
    }

    /// Describes the typical and the longest text, in one line each.
    #[must_use]
    pub fn lines(&self) -> [String; 2] {
        let Self { typical, longest } = self;
        [
            format!("{} tokens: {typical}", typical.tokens),
            format!("at most {} tokens: {longest}", longest.tokens),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spending_limit_must_cover_the_margins() {
        // The fee is 4 STRK.
        let cost = JobCost {
            tokens: 64,
            transactions: 3,
            l2_gas: 500_000_000,
            is_lower_bound: false,
        };
        let needed = |network: &str, bid, limit| {
            let limit = crate::fee::parse_strk(limit).ok();
            cost.needed_limit(&network.parse().unwrap(), bid, limit)
                .map(|needed| needed.map(strk))
        };
        let usual = Bid::default();
        assert!(needed("sepolia", usual, "5").unwrap_err().contains("10.4"));
        assert_eq!(needed("sepolia", usual, "10"), Ok(Some("10.4".to_owned())));
        assert_eq!(needed("devnet", usual, "5"), Ok(None));
        let tight = Bid {
            gas_margin: 5,
            price_margin: 10,
            ..usual
        };
        assert_eq!(needed("sepolia", tight, "5"), Ok(Some("4.62".to_owned())));
    }
}
