//! Predicts the cost of submitting a mode 2 proof (one with a single opening for all segments)
//! before the proof exists. Calls and felts are counted from the model's circuits, and gas is
//! derived from measured rates. A program is a segment's circuit in the form that the verifier
//! contract reads, and an oracle is a committed matrix of weights, tables or activations.
//!
//! Only the query positions are unknown in advance; they change the size of the Merkle openings by
//! a few percent. A call that exceeds a transaction's calldata or gas limit is reported, but still
//! included in the totals; one with too much calldata is counted as if it could be split.

mod ungrouped;

use crate::ChainError;
use crate::fee::MAX_L2_GAS;
use crate::transaction::CALL_OVERHEAD;
use obelysk_chain::calls::{Limits, MAX_CALL, MAX_CARRIED};
use obelysk_chain::cost;
use obelysk_chain::joint::{Plan, Work};
use obelysk_chain::{Division, Program, Shape, programs};
use obelysk_protocol::transcript::{HashSuite as _, Poseidon252};
use obelysk_protocol::verifier::opening::OpeningParams;
use obelysk_protocol::verifier::registered::Registered;
use serde::Serialize;

/// log2 of the inverse code rate that encoders and int8 decoders use for on-chain verification. It
/// minimises the number of queries, which drives the cost of calldata and gas.
pub const CHAIN_RATE: u8 = 4;
pub(crate) const TREE_FELT_GAS: u64 = cost::TREE_FELT_GAS;
/// The share of their planned gas that calls for joint trees were measured not to use, in percent.
/// The planner's rates cannot be lowered, because journals depend on its packing.
const UNUSED_TREE_GAS_PERCENT: u64 = 12;
pub(crate) const JOIN_LABEL: &str = "join";

/// Breakdown of a session's calldata, in felts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Parts {
    /// The segments' circuits and their parameters, whether or not the parameters are sent
    /// separately.
    pub programs: usize,
    /// The segments' sumchecks and lookups.
    pub claims: usize,
    /// Opened symbols.
    pub leaves: usize,
    /// Merkle paths of the opened symbols.
    pub(crate) paths: usize,
}

/// The predicted calls of a submission session, with their sizes and gas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Forecast {
    /// Label and calldata length (in felts) of each call, in order.
    pub calls: Vec<(String, usize)>,
    /// Breakdown of most of the calldata. The remainder is the statement and the state that calls
    /// repeat.
    pub parts: Parts,
    /// Maximum number of felts per transaction.
    max_felts: usize,
    /// Estimated L2 gas of each call.
    gas: Vec<u64>,
    /// The part of the calls' gas that is not expected to be used.
    unused_gas: u64,
    /// Maximum gas of the calls that share a transaction, if not only their size limits them.
    max_gas: Option<u64>,
    /// The number of transactions that any account can send, if these are too full for some.
    carried_transactions: Option<usize>,
}

impl Forecast {
    /// Forecasts a session for the model. If the model is not registered for on-chain verification,
    /// uses the parameters that it would have if it were. With joint trees, the transactions are
    /// those of an account that is charged by gas.
    ///
    /// # Errors
    /// Fails if the model has no programs for this shape, which is always the case with hidden
    /// weights.
    pub fn new(model: &Registered, shape: &Shape) -> Result<Self, ChainError> {
        let mut model = model.clone();
        if model.suite() != Poseidon252::ID {
            model = ungrouped::for_contract(model)?;
        }
        model.opening().validate().map_err(input_error)?;
        let programs = programs(&model, shape).map_err(input_error)?;
        Self::at_typical_positions(&model, shape, &programs, Limits::PATCHED)
    }

    /// Forecasts a session of a model that is registered for on-chain verification. `fullest` are
    /// the limits for joint trees and an account that is charged by gas.
    pub(crate) fn at_typical_positions(
        model: &Registered,
        shape: &Shape,
        programs: &[Program],
        fullest: Limits,
    ) -> Result<Self, ChainError> {
        let positions = typical_positions(&model.opening());
        if !model.is_joint() {
            return Self::from_programs(model, shape, programs, &positions, MAX_CARRIED);
        }
        let division = Division::new(model, shape, programs).map_err(input_error)?;
        let positions = vec![&positions[..]; model.groups().count()];
        let within = |limits| {
            Plan::for_groups(model, shape, programs, &division, &positions, limits)
                .map(|plan| Self::from_plan(plan, limits))
                .map_err(input_error)
        };
        Ok(Self {
            carried_transactions: Some(within(Limits::any_account(MAX_CARRIED))?.transactions()),
            ..within(fullest)?
        })
    }

    /// Takes the calls of a session with joint trees from its plan.
    fn from_plan(plan: Plan, limits: Limits) -> Self {
        let mut forecast = Self {
            parts: Parts {
                programs: plan.program_felts,
                claims: plan.claim_felts,
                leaves: plan.leaf_felts,
                paths: plan.path_felts,
            },
            max_felts: limits.felts(),
            max_gas: Some(limits.gas()),
            ..Self::default()
        };
        for call in plan.calls {
            if matches!(call.work, Work::Trees { .. }) {
                forecast.unused_gas += call.gas * UNUSED_TREE_GAS_PERCENT / 100;
            }
            forecast.add_call(call.label, call.felts, call.gas);
        }
        forecast
    }

    fn add_call(&mut self, label: String, felts: usize, gas: u64) {
        self.calls.push((label, felts));
        self.gas.push(gas);
    }

    /// Returns the length, in felts, of a call that fills a whole transaction.
    fn call_capacity(&self) -> usize {
        // A transaction starts with the number of calls, and each call with `CALL_OVERHEAD` felts.
        self.max_felts.saturating_sub(1 + CALL_OVERHEAD).max(1)
    }

    /// Returns the calls that are too large for any transaction. If there are any, the proof cannot
    /// be submitted.
    pub fn oversized(&self) -> Vec<&(String, usize)> {
        self.calls
            .iter()
            .filter(|(_, felts)| *felts > MAX_CALL)
            .collect()
    }

    /// Returns the label and estimated gas of the most expensive call, if it exceeds the gas limit
    /// of a transaction.
    pub fn call_over_gas_limit(&self) -> Option<(&str, u64)> {
        let calls = self
            .calls
            .iter()
            .zip(&self.gas)
            .map(|((label, _), &gas)| (label.as_str(), gas));
        calls
            .max_by_key(|&(_, gas)| gas)
            .filter(|&(_, gas)| gas > MAX_L2_GAS)
    }

    /// Returns the number of transactions.
    pub fn transactions(&self) -> usize {
        let mut count = 0;
        let mut free_felts = 0_usize;
        let mut transaction_gas = 0;
        // A call joins the current transaction if its felts fit and, where gas matters, the total
        // stays within its limit. Otherwise it starts a new one.
        for ((_, felts), &gas) in self.calls.iter().zip(&self.gas) {
            transaction_gas += gas;
            let can_share = self.max_gas.is_none_or(|limit| transaction_gas <= limit);
            free_felts = free_felts
                .checked_sub(felts + CALL_OVERHEAD)
                .filter(|_| can_share)
                .unwrap_or_else(|| {
                    transaction_gas = gas;
                    count += if *felts > MAX_CALL {
                        felts.div_ceil(self.call_capacity())
                    } else {
                        1
                    };
                    self.call_capacity().saturating_sub(*felts)
                });
        }
        count
    }

    /// Returns the number of transactions through a paymaster, or from an account that is charged
    /// by Cairo steps.
    pub(crate) fn transactions_for_any_account(&self) -> usize {
        self.carried_transactions
            .unwrap_or_else(|| self.transactions())
    }

    /// Returns the estimated L2 gas of each call.
    pub(crate) fn call_gas(&self) -> &[u64] {
        &self.gas
    }

    /// Returns the total calldata of all transactions in felts, including the account's call
    /// encoding.
    pub fn felts(&self) -> usize {
        self.transactions()
            + self
                .calls
                .iter()
                .map(|(_, felts)| felts + CALL_OVERHEAD)
                .sum::<usize>()
    }

    /// Returns the approximate total L2 gas, for an account that is charged by gas rather than by
    /// Cairo steps.
    pub fn l2_gas(&self) -> u64 {
        self.gas.iter().sum::<u64>() - self.unused_gas
    }
}

/// Returns deterministic pseudo-random query positions, distributed like those drawn from a real
/// transcript.
pub fn typical_positions(params: &OpeningParams) -> Vec<usize> {
    // Knuth's linear congruential generator for MMIX.
    let next = |state: &u64| {
        Some(
            state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407),
        )
    };
    let states = std::iter::successors(Some(1), next)
        .skip(1)
        .take(params.queries);
    // A position is the top `log_n` bits of a state, where `log_n` is log2 of the codeword length.
    let mut positions: Vec<usize> = states
        .map(|state| (state >> (64 - params.log_n().clamp(1, 32))) as usize)
        .collect();
    positions.sort_unstable();
    positions.dedup();
    positions
}

pub(crate) fn input_error(reason: impl std::fmt::Display) -> ChainError {
    ChainError::Input(reason.to_string())
}
