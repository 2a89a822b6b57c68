//! Groups the calls of an on-chain verification session, in order, into as few transactions as the
//! network's calldata limit allows.
//!
//! The limit includes the felts that the account contract adds. A local Starknet node does not
//! enforce the limit, so this module does.

use super::super::cost::{FULL_GAS, SHARED_GAS};
use super::ContractCall;

/// Maximum number of felts in a transaction's calldata, including the account's encoding.
pub const MAX_TRANSACTION: usize = 5_000;
/// Felts that an account adds to every call: contract address, selector and calldata length.
pub(crate) const CALL_FELTS: usize = 3;
/// Felts that an account adds to a transaction: the number of calls.
pub(crate) const INVOKE_FELTS: usize = 1;
/// Maximum number of felts in one call's calldata.
pub const MAX_CALL: usize = max_call_felts(MAX_TRANSACTION);
/// Felts that a paymaster adds around an account's calls when it submits them for that account: its
/// own call, the signed message, the signature and the fee data.
pub const CARRIER_FELTS: usize = 64;
/// Maximum size, in felts, of a transaction that either the account itself or a paymaster can
/// submit.
pub const MAX_CARRIED: usize = MAX_TRANSACTION - CARRIER_FELTS;

/// Returns the maximum calldata of a call that is alone in a transaction of `transaction` felts.
pub(crate) const fn max_call_felts(transaction: usize) -> usize {
    transaction.saturating_sub(CALL_FELTS + INVOKE_FELTS)
}

/// The limits up to which calls share a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    felts: usize,
    gas: u64,
    /// Whether a program may be sent as a patch of the previous one.
    pub(crate) has_patches: bool,
}

impl Limits {
    /// The limits for an account that is charged by gas and sends its own transactions.
    pub const FULL: Self = Self {
        felts: MAX_TRANSACTION,
        gas: FULL_GAS,
        has_patches: false,
    };
    /// Like [`Self::FULL`], with programs sent as patches of each other. Only verifiers that support
    /// encoding 4 accept these calls.
    pub const PATCHED: Self = Self {
        has_patches: true,
        ..Self::FULL
    };

    /// The limits for a paymaster that submits for an account which is charged by Cairo steps. Such an
    /// account uses up to 1.54 times the gas, a paymaster bids 1.5 times that, and the network's gateway
    /// accepts bids of up to 1.21 billion.
    pub const PAYMASTER_BY_STEPS: Self = Self {
        gas: 500_000_000,
        ..Self::any_account(MAX_CARRIED)
    };

    /// Returns the limits for transactions of at most `max_felts` felts that any account can send,
    /// even one that is charged by Cairo steps.
    #[must_use]
    pub const fn any_account(max_felts: usize) -> Self {
        Self {
            felts: max_felts,
            gas: SHARED_GAS,
            has_patches: false,
        }
    }

    /// Returns the maximum number of felts, including the account's encoding.
    #[must_use]
    pub const fn felts(self) -> usize {
        self.felts
    }

    /// Returns the maximum estimated L2 gas.
    #[must_use]
    pub const fn gas(self) -> u64 {
        self.gas
    }
}

/// An error in grouping calls into transactions.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SplitError {
    /// A call does not fit in a transaction.
    #[error(
        "the call `{name}` needs {felts} felts with the account's encoding, but a transaction \
         holds at most {MAX_TRANSACTION}: prove fewer tokens at once, or register the model with \
         fewer queries at a lower rate"
    )]
    TooLarge {
        /// Label of the call.
        name: String,
        /// Size, in felts, of a transaction that contains only this call.
        felts: usize,
    },
}

/// Returns the calldata size, in felts, of one transaction that contains these calls.
#[must_use]
pub fn invoke_felts(calls: &[ContractCall]) -> usize {
    calls.iter().fold(INVOKE_FELTS, |sum, call| {
        sum.saturating_add(CALL_FELTS)
            .saturating_add(call.calldata.len())
    })
}

/// Splits the calls, in order, into groups that each fit in one transaction.
///
/// # Errors
/// [`SplitError::TooLarge`] for the first call that is too large even for a transaction of its own.
pub fn split(calls: &[ContractCall]) -> Result<Vec<&[ContractCall]>, SplitError> {
    split_within(calls, MAX_TRANSACTION)
}

/// Like [`split`], for transactions of at most `max_felts` felts.
///
/// # Errors
/// As [`split`].
pub fn split_within(
    calls: &[ContractCall],
    max_felts: usize,
) -> Result<Vec<&[ContractCall]>, SplitError> {
    split_with_gas(calls, &[], max_felts)
}

/// Like [`split_within`], but if `gas` has an estimate for each call, calls share a transaction
/// only while their total gas is at most [`SHARED_GAS`].
///
/// # Errors
/// As [`split`].
pub(crate) fn split_with_gas<'a>(
    calls: &'a [ContractCall],
    gas: &[u64],
    max_felts: usize,
) -> Result<Vec<&'a [ContractCall]>, SplitError> {
    split_with_limits(calls, gas, Limits::any_account(max_felts))
}

/// Like [`split_with_gas`], for any limits.
pub(crate) fn split_with_limits<'a>(
    calls: &'a [ContractCall],
    gas: &[u64],
    limits: Limits,
) -> Result<Vec<&'a [ContractCall]>, SplitError> {
    let max_felts = limits.felts;
    let mut out = Vec::new();
    let mut group_start = 0;
    for (i, call) in calls.iter().enumerate() {
        let felts_if_alone = invoke_felts(std::slice::from_ref(call));
        if felts_if_alone > max_felts {
            return Err(SplitError::TooLarge {
                name: call.label.clone(),
                felts: felts_if_alone,
            });
        }
        let over_gas_limit = group_start < i
            && gas
                .get(group_start..=i)
                .is_some_and(|run| run.iter().sum::<u64>() > limits.gas);
        if over_gas_limit
            || calls
                .get(group_start..=i)
                .is_some_and(|run| invoke_felts(run) > max_felts)
        {
            out.extend(calls.get(group_start..i));
            group_start = i;
        }
    }
    out.extend(calls.get(group_start..).filter(|rest| !rest.is_empty()));
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use starknet_types_core::felt::Felt;

    fn calls(sizes: &[usize]) -> Vec<ContractCall> {
        let call = |&felts: &usize| ContractCall {
            entry: "f",
            label: format!("of {felts}"),
            calldata: vec![Felt::ZERO; felts],
        };
        sizes.iter().map(call).collect()
    }

    #[test]
    fn every_transaction_is_as_full_as_the_limit_allows() {
        let calls_per_transaction = |call_sizes: &[usize]| {
            split(&calls(call_sizes))
                .map(|transactions| transactions.iter().map(|r| r.len()).collect::<Vec<_>>())
        };
        assert_eq!(calls_per_transaction(&[]), Ok(vec![]));
        assert_eq!(calls_per_transaction(&[4_996]), Ok(vec![1]));
        assert_eq!(calls_per_transaction(&[2_496, 2_497]), Ok(vec![2]));
        assert_eq!(calls_per_transaction(&[2_497, 2_497]), Ok(vec![1, 1]));
        assert_eq!(
            calls_per_transaction(&[10, 20, 4_990, 1, 1, 4_980, 30]),
            Ok(vec![2, 2, 2, 1])
        );
        let calls = calls(&[1, 4_997]);
        assert_eq!(
            split(&calls),
            Err(SplitError::TooLarge {
                name: "of 4997".to_owned(),
                felts: MAX_TRANSACTION + 1
            })
        );
        assert_eq!(
            split_within(&calls[..1], 5).map(|transactions| transactions.len()),
            Ok(1)
        );
        assert!(split_within(&calls[..1], 4).is_err());
    }

    #[test]
    fn calls_share_a_transaction_while_their_gas_allows() {
        let calls = calls(&[1; 4]);
        let half = SHARED_GAS / 2;
        let calls_per_transaction = |gas: [u64; 4]| {
            split_with_gas(&calls, &gas, 100)
                .unwrap()
                .iter()
                .map(|r| r.len())
                .collect::<Vec<_>>()
        };
        assert_eq!(calls_per_transaction([half; 4]), [2, 2]);
        assert_eq!(calls_per_transaction([half, half + 1, 0, half]), [1, 2, 1]);
        assert_eq!(calls_per_transaction([3 * half, 1, 1, 3 * half]), [1, 2, 1]);
    }

    #[test]
    fn transactions_fit_the_limit_and_cannot_take_another_call() {
        let all = calls(
            &(0..400)
                .map(|i| (i * i * 37 + 11) % 4_997)
                .collect::<Vec<_>>(),
        );
        let transactions = split(&all).unwrap();
        assert_eq!(transactions.concat(), all);
        for (i, run) in transactions.iter().enumerate() {
            assert!(invoke_felts(run) <= MAX_TRANSACTION);
            let felts_with_next_call = transactions
                .get(i + 1)
                .map(|next| invoke_felts(&[run, &next[..1]].concat()));
            assert!(felts_with_next_call.is_none_or(|n| n > MAX_TRANSACTION));
        }
    }
}
