//! Estimates fees by simulating transactions on a Starknet node, and checks them against the fee
//! limit and the account's balance. Sends no transaction. Fees are in fri, the smallest unit of
//! STRK.
//!
//! A node discards the state after a simulation, and each step depends on the state that earlier
//! steps leave. So if a session does not fit in one request, only its next batch of steps can be
//! simulated. The cost of later steps is projected from their plan, or else from their calldata length.

use super::{MAX_SIGNINGS, Step};
use crate::chain::{Chain, STRK};
use crate::fee::{Bid, Bound, Bounds, MAX_L2_GAS, STEPS_GAS_PERCENT, strk, strk_rounded_up};
use crate::forecast::TREE_FELT_GAS;
use crate::rpc::code;
use crate::terminal::note;
use crate::transaction::{
    Call, SignedTransaction, TransactionParams, check_felts, encode, sign_invoke,
};
use crate::{Account, ChainError, Felt};
use serde::Serialize;
use starknet_rust_core::types::FeeEstimate;
use starknet_rust_core::utils::starknet_keccak;

/// Maximum number of felts in one simulation request. This is 4 MB of JSON (nodes accept 10 MiB by
/// default) and takes seconds to execute.
const MAX_BATCH_FELTS: usize = 60_000;

/// The estimated cost of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Estimate {
    /// Name of the transaction in messages.
    pub label: String,
    /// Calldata length in felts, including the account's call encoding.
    pub felts: usize,
    /// L2 gas.
    pub l2_gas: u64,
    /// Fee at current prices, in fri.
    #[serde(serialize_with = "crate::fee::decimal::serialize")]
    pub fee: u128,
    /// Worst-case fee under the bounds that the transaction would be sent with, in fri.
    #[serde(serialize_with = "crate::fee::decimal::serialize")]
    pub worst: u128,
    /// Whether a node simulated the transaction. If not, its gas is a projection.
    pub rehearsed: bool,
    /// Resource bounds to sign the transaction with, including the safety margins.
    #[serde(skip)]
    pub(crate) bounds: Bounds,
    /// Amounts and prices without any margin.
    #[serde(skip)]
    pub(crate) used: Bounds,
}

impl Estimate {
    /// Builds an estimate from a node's simulation. Fails if the transaction needs more than
    /// `limit` L2 gas.
    pub(crate) fn new(
        label: &str,
        felts: usize,
        simulated: &FeeEstimate,
        bid: Bid,
        limit: u64,
    ) -> Result<Self, ChainError> {
        if simulated.l2_gas_consumed > limit {
            return Err(ChainError::TooMuchGas {
                label: label.to_owned(),
                gas: simulated.l2_gas_consumed,
                limit,
            });
        }
        Ok(Self::from_usage(
            label,
            felts,
            Bounds::without_margins(simulated),
            bid,
            limit,
        ))
    }

    /// Builds an estimate for calls that cannot be simulated yet, with the given L2 gas. Prices and
    /// other resources are copied from this estimate.
    pub(crate) fn projected(&self, label: &str, felts: usize, l2_gas: u64, bid: Bid) -> Self {
        let mut used = self.used;
        used.l2_gas.amount = l2_gas.min(MAX_L2_GAS);
        Self {
            rehearsed: false,
            ..Self::from_usage(label, felts, used, bid, MAX_L2_GAS)
        }
    }

    /// Builds an estimate from an amount and price of L2 gas, for calls that must not be revealed
    /// to a node yet.
    pub(crate) fn from_gas(label: &str, felts: usize, l2_gas: Bound, bid: Bid) -> Self {
        Self {
            rehearsed: false,
            ..Self::from_usage(
                label,
                felts,
                Bounds {
                    l2_gas,
                    ..Bounds::default()
                },
                bid,
                MAX_L2_GAS,
            )
        }
    }

    fn from_usage(label: &str, felts: usize, used: Bounds, bid: Bid, limit: u64) -> Self {
        let bounds = bid.add_margins(&used, limit);
        let fee = bid.cost(&used);
        let worst = bid.cost(&bounds);
        Self {
            label: label.to_owned(),
            felts,
            l2_gas: used.l2_gas.amount,
            fee,
            worst,
            rehearsed: true,
            bounds,
            used,
        }
    }
}

/// The fees of several transactions together, in fri.
pub(crate) struct TotalFees {
    /// The expected fee.
    pub(crate) expected_fee: u128,
    /// The worst-case fee.
    pub(crate) worst_case_fee: u128,
}

/// Adds up the fees of the estimates.
pub(crate) fn total_fees(estimates: &[Estimate]) -> TotalFees {
    TotalFees {
        expected_fee: estimates
            .iter()
            .map(|estimate| estimate.fee)
            .fold(0, u128::saturating_add),
        worst_case_fee: estimates
            .iter()
            .map(|estimate| estimate.worst)
            .fold(0, u128::saturating_add),
    }
}

/// Estimates the cost of the steps by simulating them in order on the current state. Sends no
/// transaction.
///
/// Simulates as many steps as the node accepts in one request, and at least one. The gas of the
/// others is projected.
///
/// # Errors
/// Fails if a transaction exceeds the calldata or gas limit or would revert (`WouldRevert`), if the
/// account rejects the key, or if the node is unreachable.
pub async fn estimate(
    chain: &Chain,
    account: &Account,
    steps: &[Step],
) -> Result<Vec<Estimate>, ChainError> {
    let mut nonce = chain.nonce(account.address()).await?;
    let mut signed = sign_first_batch(chain, account, steps, nonce).await?;
    let mut signings = 1;
    if steps.is_empty() {
        return Ok(Vec::new());
    }
    let fees = loop {
        match chain.estimate(&signed).await {
            Err(ChainError::RequestTooLarge { .. }) if signed.len() > 1 => {
                signed.truncate(signed.len() / 2)
            }
            Err(ChainError::Rpc {
                code,
                message,
                index,
                ..
            }) if code::SIMULATION_FAILURES.contains(&code) => {
                // Another transaction of the account may have been executed since the nonce was read.
                if signings < MAX_SIGNINGS && message.to_ascii_lowercase().contains("nonce") {
                    let current = chain.nonce(account.address()).await?;
                    if std::mem::replace(&mut nonce, current) != current {
                        signed = sign_first_batch(chain, account, steps, nonce).await?;
                        signings += 1;
                        continue;
                    }
                }
                let index = index.unwrap_or(0);
                if index == 0 {
                    check_signer(chain, account).await?;
                }
                let label = steps
                    .get(index)
                    .map_or_else(|| "the session".to_owned(), |s| s.label.clone());
                return Err(ChainError::WouldRevert {
                    label,
                    reason: message,
                });
            }
            result => break result?,
        }
    };
    let mut later_steps = steps.iter().skip(fees.len());
    let is_charged_by_steps = later_steps.any(|step| step.planned_gas.is_some())
        && chain.is_charged_by_steps(account.address()).await?;
    let planned_percent = if is_charged_by_steps {
        STEPS_GAS_PERCENT
    } else {
        100
    };
    build_estimates(steps, &fees, account.bid(), planned_percent)
}

/// Signs, for simulation, the leading steps that fit in one request. Checks the calldata length of
/// every step.
async fn sign_first_batch(
    chain: &Chain,
    account: &Account,
    steps: &[Step],
    first_nonce: Felt,
) -> Result<Vec<SignedTransaction>, ChainError> {
    let mut signed = Vec::new();
    let mut felts = 0;
    for (index, step) in steps.iter().enumerate() {
        let calldata = encode(&step.calls);
        check_felts(&step.label, calldata.len())?;
        felts += calldata.len();
        if felts <= MAX_BATCH_FELTS {
            signed.push(
                sign_invoke(
                    &chain.provider,
                    account,
                    &TransactionParams::for_simulation(chain.id(), first_nonce + Felt::from(index)),
                    &step.calls,
                )
                .await?,
            );
        }
    }
    Ok(signed)
}

/// Builds each step's estimate from its simulated fee. Steps beyond the end of `fees` get
/// `planned_percent` percent of their planned gas, or without any, a projection from their calldata length.
fn build_estimates(
    steps: &[Step],
    fees: &[FeeEstimate],
    bid: Bid,
    planned_percent: u64,
) -> Result<Vec<Estimate>, ChainError> {
    // `open_trees` calls end a proof's session and use a fifth of the gas per felt of the earlier
    // calls, so they are projected separately.
    let open_trees = starknet_keccak(b"open_trees");
    let mut estimates = Vec::<Estimate>::new();
    let mut simulated_gas = 0;
    let mut simulated_felts = 0;
    for (index, step) in steps.iter().enumerate() {
        let step_felts = encode(&step.calls).len();
        if let Some(simulated) = fees.get(index) {
            estimates.push(Estimate::new(
                &step.label,
                step_felts,
                simulated,
                bid,
                MAX_L2_GAS,
            )?);
            simulated_gas += simulated.l2_gas_consumed;
            simulated_felts += step_felts as u64;
        } else if let Some(previous) = estimates.last() {
            let tree_felts: usize = step
                .calls
                .iter()
                .filter(|call| call.selector == open_trees)
                .map(|call| call.data.len())
                .sum();
            // Those calls cost `TREE_FELT_GAS` per felt, and the rest the average of the simulated
            // steps.
            let gas_by_length = TREE_FELT_GAS * tree_felts as u64
                + simulated_gas.div_ceil(simulated_felts) * (step_felts - tree_felts) as u64;
            let projected_gas = step
                .planned_gas
                .map_or(gas_by_length, |gas| gas / 100 * planned_percent);
            estimates.push(previous.projected(&step.label, step_felts, projected_gas, bid));
        }
    }
    Ok(estimates)
}

/// Checks that the account accepts signatures from its key, by simulating a call that cannot fail.
pub(crate) async fn check_signer(chain: &Chain, account: &Account) -> Result<(), ChainError> {
    let address = account.address();
    let params = TransactionParams::for_simulation(chain.id(), chain.nonce(address).await?);
    let signed = sign_invoke(
        &chain.provider,
        account,
        &params,
        &[Call::new(STRK, "balanceOf", vec![address])?],
    )
    .await?;
    match chain.estimate(&[signed]).await {
        // Another sender may have advanced the account's nonce, which says nothing about the key.
        Err(ChainError::Rpc { message, .. }) if message.to_ascii_lowercase().contains("nonce") => {
            Ok(())
        }
        Err(ChainError::Rpc { code, message, .. }) if code::SIMULATION_FAILURES.contains(&code) => {
            Err(ChainError::Signer {
                account: address,
                reason: message,
            })
        }
        result => result.map(drop),
    }
}

/// Tells the user what is about to be sent, then checks the worst-case fee against the balance, and
/// against `max_fee` minus the amount already `paid`.
pub(crate) async fn announce_and_check_cost(
    chain: &Chain,
    account: &Account,
    estimates: &[Estimate],
    paid: u128,
    max_fee: Option<u128>,
) -> Result<(), ChainError> {
    let TotalFees {
        expected_fee: fee,
        worst_case_fee: worst,
    } = total_fees(estimates);
    let balance = chain.balance(account.address()).await?;
    let subject = match estimates {
        [only] => only.label.clone(),
        _ => format!("{} transactions", estimates.len()),
    };
    let summary = format!("{subject} on {} through {}", chain.network(), chain.node());
    note(&format!(
        "{summary}: about {} STRK, at most {}; the account has {}",
        strk_rounded_up(fee),
        strk_rounded_up(worst),
        strk_rounded_up(balance)
    ));
    check_affordable(
        chain,
        account,
        Funds {
            worst_case_fee: worst,
            balance,
            paid_fees: paid,
        },
        max_fee,
    )
}

/// Checks the worst-case fee of `bounds` against the fee limit and the account's balance.
pub(crate) async fn check_cost(
    chain: &Chain,
    account: &Account,
    bounds: &[Bounds],
    paid: u128,
    max_fee: Option<u128>,
) -> Result<(), ChainError> {
    let worst = bounds
        .iter()
        .map(|b| account.bid().cost(b))
        .fold(0, u128::saturating_add);
    let balance = chain.balance(account.address()).await?;
    check_affordable(
        chain,
        account,
        Funds {
            worst_case_fee: worst,
            balance,
            paid_fees: paid,
        },
        max_fee,
    )
}

/// Returns the bounds for a single transaction, from `options` or else from the estimate, after
/// checking that they are affordable.
pub(crate) async fn affordable_bounds(
    chain: &Chain,
    account: &Account,
    estimate: &Estimate,
    options: &super::Options,
) -> Result<Bounds, ChainError> {
    match options.bounds {
        Some(bounds) => check_cost(chain, account, &[bounds], 0, options.max_fee).await?,
        None => {
            announce_and_check_cost(
                chain,
                account,
                std::slice::from_ref(estimate),
                0,
                options.max_fee,
            )
            .await?
        }
    }
    Ok(options.bounds.unwrap_or(estimate.bounds))
}

/// The amounts that decide whether transactions are affordable, in fri.
#[derive(Clone, Copy)]
struct Funds {
    /// The worst-case fee of the transactions.
    worst_case_fee: u128,
    /// The account's balance.
    balance: u128,
    /// The fees already paid, which count towards the limit.
    paid_fees: u128,
}

/// Checks the worst-case fee against what is left of `max_fee`, and then against the balance.
fn check_affordable(
    chain: &Chain,
    account: &Account,
    funds: Funds,
    max_fee: Option<u128>,
) -> Result<(), ChainError> {
    let Funds {
        worst_case_fee: worst,
        balance,
        paid_fees: paid,
    } = funds;
    let total = worst.saturating_add(paid);
    if let Some(bound) = max_fee.filter(|bound| total > *bound && worst > 0) {
        return Err(ChainError::FeeAboveBound {
            need: strk_rounded_up(total),
            bound: strk(bound),
        });
    }
    if balance < worst {
        if let Some(faucet) = chain.network().faucet() {
            note(&format!(
                "free STRK for this network is available at {faucet}"
            ));
        }
        return Err(ChainError::Balance {
            account: account.address(),
            have: strk(balance),
            need: strk_rounded_up(worst),
        });
    }
    Ok(())
}
