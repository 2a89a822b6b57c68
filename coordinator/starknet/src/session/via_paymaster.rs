//! Sends session steps through a paymaster, a service that submits transactions on an account's
//! behalf. The paymaster offers an outside execution message (SNIP-9), which lists the calls, and
//! the account signs it.
//!
//! Each message is journaled before it is signed. The same message is resent until the account has
//! executed it or it has expired, and only then is a new one signed. The account executes each
//! message at most once, so a lost response costs nothing.

use super::{Session, Step};
use crate::ChainError;
use crate::chain::{LandedTransaction, STRK};
use crate::fee::Bounds;
use crate::journal::{Attempt, Entry};
use crate::outside_execution::{ExpectedMessage, OVERHEAD, OutsideExecution};
use crate::paymaster::{Offer, Paymaster};
use crate::transaction::{check_felts, encode};
use starknet_rust_core::types::{Event, Felt};
use starknet_rust_core::utils::get_selector_from_name;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Validity period of a message, in seconds. It equals the default timeout for a transaction.
const MESSAGE_LIFETIME_S: u64 = 600;
/// Maximum number of messages for one step in one run.
const MAX_OFFERS: u32 = 2;
/// Maximum number of times that one message is sent to the paymaster in one run.
const MAX_SENDS: u32 = 4;
/// Minimum interval between two sends of the same message.
const RESEND_INTERVAL: Duration = Duration::from_secs(15);
/// Interval between checks of whether the message has been executed.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Adds a message's hash to a step's label. It must not be reported as a transaction hash, because
/// no node or block explorer would find it.
fn message_label(label: &str, message_hash: Felt) -> String {
    format!("{label} (paymaster message {message_hash:#x})")
}

/// Returns the error for a message that was executed by a transaction that cannot be found.
fn executed_elsewhere_error(label: &str, message_hash: Felt) -> ChainError {
    ChainError::SameCalls {
        label: message_label(label, message_hash),
        other: Felt::ZERO,
    }
}

/// Returns the error for a message that may still be executed.
fn unknown_message_outcome_error(label: &str, message_hash: Felt, reason: String) -> ChainError {
    ChainError::Unknown {
        label: message_label(label, message_hash),
        hash: Felt::ZERO,
        reason,
    }
}

/// Returns the amount, in fri, that the transaction transferred to `account`.
fn refund_to(landed: &LandedTransaction, account: Felt) -> u128 {
    let transfer_selector = get_selector_from_name("Transfer").ok();
    let transferred_amount = |event: &Event| {
        // Depending on the token, the sender and recipient are event keys or precede the amount in
        // the data.
        let fields: Vec<Felt> = event
            .keys
            .iter()
            .skip(1)
            .chain(&event.data)
            .copied()
            .collect();
        match fields[..] {
            [_, to, low, high]
                if event.from_address == STRK
                    && event.keys.first() == transfer_selector.as_ref() =>
            {
                (to == account && high == Felt::ZERO).then(|| u128::try_from(low).ok())?
            }
            _ => None,
        }
    };
    landed
        .events
        .iter()
        .filter_map(transferred_amount)
        .fold(0, u128::saturating_add)
}

impl Session<'_> {
    /// Checks that the step still fits in a transaction once the paymaster's overhead is added.
    pub(super) fn check_fits_with_paymaster(&self, step: usize) -> Result<(), ChainError> {
        let Step { label, calls, .. } = &self.steps[step];
        match check_felts(label, encode(calls).len() + OVERHEAD) {
            Err(ChainError::TooManyFelts {
                label,
                felts,
                limit,
            }) => Err(ChainError::Uncarried {
                label,
                felts,
                limit,
            }),
            checked => checked,
        }
    }

    /// Sends a step through the paymaster and waits until it has been executed.
    pub(super) async fn send_via_paymaster(
        &mut self,
        step: usize,
        paymaster: &Paymaster,
    ) -> Result<(), ChainError> {
        let account = self.account.address();
        let label = self.steps[step].label.clone();
        for _ in 0..MAX_OFFERS {
            let now = SystemTime::now()
                .duration_since(UNIX_EPOCH)
                .unwrap_or_default()
                .as_secs();
            let expires_at = self
                .chain
                .network()
                .next_block_time(self.chain.latest_timestamp().await?, now)
                .saturating_add(MESSAGE_LIFETIME_S);
            let offer = paymaster
                .request_offer(account, &self.steps[step].calls, STRK, expires_at)
                .await?;
            // A sponsoring paymaster may not charge the account anything.
            let limit = self.options.max_fee.filter(|_| !paymaster.is_sponsored());
            let remaining_fee = limit.map_or(0, |limit| limit.saturating_sub(self.paid()));
            let message = self.validate_offer(step, &offer, expires_at, remaining_fee)?;
            if !self
                .chain
                .is_outside_nonce_unused(account, message.nonce)
                .await?
            {
                return Err(ChainError::Paymaster(
                    "its message has a nonce that was already used".to_owned(),
                ));
            }
            let hash = message.hash(self.chain.id(), account);
            let block = self.chain.block().await?;
            let attempt = Attempt {
                hash,
                nonce: message.nonce,
                bounds: Bounds::default(),
                tip: 0,
                block,
                offer: Some(offer),
            };
            self.journal.push(Entry::Signed { step, attempt })?;
            self.replicate_journal().await?;
            self.resolve_open_attempts(step).await?;
            if self.journal.records()[step].done.is_some() {
                return Ok(());
            }
        }
        let reason = format!(
            "the paymaster at {} let {MAX_OFFERS} messages expire",
            paymaster.host()
        );
        Err(ChainError::Refused { label, reason })
    }

    /// Parses the offered message, and checks it against the step's calls, the expiry time and
    /// `max_fee`.
    fn validate_offer(
        &self,
        step: usize,
        offer: &Offer,
        expires_at: u64,
        max_fee: u128,
    ) -> Result<OutsideExecution, ChainError> {
        let expected = ExpectedMessage {
            chain: self.chain.id(),
            calls: &self.steps[step].calls,
            max_fee,
            token: STRK,
            before: expires_at,
        };
        OutsideExecution::read(&offer.typed_data, &expected)
    }

    /// Determines the outcome of a message, resending it while it can still be executed. Returns
    /// true if the step is done.
    pub(super) async fn resolve_paymaster_attempt(
        &mut self,
        step: usize,
        attempt: &Attempt,
        offer: &Offer,
    ) -> Result<bool, ChainError> {
        // The expiry time and the fee were checked before the offer was journaled.
        let message = self.validate_offer(step, offer, u64::MAX, u128::MAX)?;
        let account = self.account.address();
        let label = self.steps[step].label.clone();
        if message.hash(self.chain.id(), account) != attempt.hash {
            let reason = "a message in it differs from the one that was signed, so the file was \
                          modified; look up its nonces, then move it away";
            return Err(ChainError::Journal {
                path: self.journal.path().to_owned(),
                reason: reason.to_owned(),
            });
        }
        let signature = self.account.sign(attempt.hash)?;
        let start = Instant::now();
        let mut next_block = attempt.block;
        let mut send_count = 0;
        let mut last_send: Option<Instant> = None;
        let mut last_status = "it is not in a block yet".to_owned();
        // The transaction hash that the paymaster reported. It is untrusted, and used only to fetch
        // a revert reason.
        let mut reported_hash = None;
        loop {
            if let Some(hash) = reported_hash
                && let Some(reason) = self
                    .chain
                    .receipt(hash)
                    .await?
                    .and_then(|landed| landed.reverted)
            {
                reported_hash = None;
                last_status = format!("the paymaster's transaction {hash:#x} failed: {reason}");
                if send_count == MAX_SENDS {
                    return Err(unknown_message_outcome_error(
                        &label,
                        attempt.hash,
                        last_status,
                    ));
                }
            }
            // Read the time before the nonce. If the message has expired, an unused nonce then
            // proves that it was not executed, and a used nonce means that it is in a block that
            // already exists.
            let is_expired = self.chain.latest_timestamp().await? >= message.window.before;
            if !self
                .chain
                .is_outside_nonce_unused(account, message.nonce)
                .await?
            {
                if let Some(landed) = self.find_by_signature(&signature, &mut next_block).await? {
                    // A paymaster keeps the actual network fee and refunds the rest in the same
                    // transaction.
                    let landed = LandedTransaction {
                        fee: message.fee.saturating_sub(refund_to(&landed, account)),
                        ..landed
                    };
                    tracing::info!(label, hash = %format!("{:#x}", landed.hash), block = landed.block, "paymaster transaction included in a block");
                    self.journal.push(Entry::Carried {
                        step,
                        message: attempt.hash,
                        landed,
                    })?;
                    return Ok(true);
                }
                if is_expired {
                    // The message was executed with the signature's other valid form, so the
                    // transaction and its fee cannot be attributed to the paymaster.
                    return Err(executed_elsewhere_error(&label, attempt.hash));
                }
                last_status =
                    "it was executed, but its transaction is not in a block yet".to_owned();
            } else if is_expired {
                self.journal.push(Entry::Displaced {
                    step,
                    hash: attempt.hash,
                    by: Felt::ZERO,
                })?;
                return Ok(false);
            } else if let Some(paymaster) = self.account.paymaster()
                && send_count < MAX_SENDS
                && last_send.is_none_or(|at| at.elapsed() >= RESEND_INTERVAL)
            {
                match paymaster.execute(account, offer, &signature).await {
                    Ok(hash) => {
                        tracing::info!(label, hash = %format!("{hash:#x}"), "the paymaster accepted the message");
                        reported_hash = Some(hash);
                    }
                    Err(
                        error @ (ChainError::Unreachable { .. } | ChainError::Throttled { .. }),
                    ) => last_status = error.to_string(),
                    // The paymaster may return an error because the message was executed a moment
                    // ago, so check the nonce first.
                    Err(error)
                        if self
                            .chain
                            .is_outside_nonce_unused(account, message.nonce)
                            .await? =>
                    {
                        return Err(ChainError::Refused {
                            label,
                            reason: error.to_string(),
                        });
                    }
                    Err(_) => {}
                }
                send_count += 1;
                last_send = Some(Instant::now());
            }
            if start.elapsed() >= self.options.patience {
                return Err(unknown_message_outcome_error(
                    &label,
                    attempt.hash,
                    last_status,
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Finds the successful transaction whose calldata contains `signature`, scanning blocks from
    /// `next_block` onwards. The paymaster is not trusted to identify it.
    async fn find_by_signature(
        &self,
        signature: &[Felt],
        next_block: &mut u64,
    ) -> Result<Option<LandedTransaction>, ChainError> {
        let latest = self.chain.block().await?;
        while *next_block <= latest {
            for hash in self
                .chain
                .transactions_containing(*next_block, signature)
                .await?
            {
                if let Some(landed) = self
                    .chain
                    .receipt(hash)
                    .await?
                    .filter(|landed| landed.reverted.is_none())
                {
                    return Ok(Some(landed));
                }
            }
            *next_block += 1;
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chain::Finality;

    #[test]
    fn refunds_count_only_strk_transfers_to_the_account() {
        let account = Felt::from(7);
        let service = Felt::from(9);
        let transfer = get_selector_from_name("Transfer").unwrap();
        let event = |from_address, keys: &[Felt], data: &[Felt]| Event {
            from_address,
            keys: keys.to_vec(),
            data: data.to_vec(),
        };
        let events = vec![
            // The fee that the account paid, then refunds in both layouts of the `Transfer` event.
            event(
                STRK,
                &[transfer, account, service],
                &[Felt::from(900), Felt::ZERO],
            ),
            event(
                STRK,
                &[transfer, service, account],
                &[Felt::from(500), Felt::ZERO],
            ),
            event(
                STRK,
                &[transfer],
                &[service, account, Felt::from(50), Felt::ZERO],
            ),
            // A different token, and a different event.
            event(
                Felt::ONE,
                &[transfer, service, account],
                &[Felt::from(5000), Felt::ZERO],
            ),
            event(
                STRK,
                &[Felt::ONE, service, account],
                &[Felt::from(5000), Felt::ZERO],
            ),
        ];
        let hash = Felt::ONE;
        let finality = Finality::AcceptedOnL2;
        let landed = LandedTransaction {
            hash,
            block: 1,
            finality,
            fee: 1,
            l2_gas: 1,
            events,
            reverted: None,
        };
        assert_eq!(
            (refund_to(&landed, account), refund_to(&landed, service)),
            (550, 900)
        );
    }

    #[test]
    fn errors_do_not_present_a_message_hash_as_a_transaction_hash() {
        let hash = Felt::from(0xabc);
        let executed = executed_elsewhere_error("step 1", hash);
        let unknown =
            unknown_message_outcome_error("step 1", hash, "it is not in a block yet".to_owned());
        assert!(executed.may_be_done() && unknown.is_network());
        for text in [executed.to_string(), unknown.to_string()] {
            assert!(
                text.starts_with("step 1 (paymaster message 0xabc): "),
                "{text}"
            );
            assert!(!text.contains("transaction 0x"), "{text}");
        }
        let direct = ChainError::SameCalls {
            label: "step 1".to_owned(),
            other: hash,
        };
        assert!(
            direct
                .to_string()
                .contains("transaction 0xabc made the same calls")
        );
    }
}
