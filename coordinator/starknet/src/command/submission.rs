//! Implements the commands that register a proof's model and submit the proof. A submission is a
//! session: a series of transactions, recorded in a journal file so that it can resume after a crash.

use super::{CommandFuture, ModelAndProof, Report, SubmitArgs, completion_report, dry_run_report};
use crate::abi::Abi;
use crate::chain::{Chain, LandedTransaction};
use crate::fee::{Bound, Bounds};
use crate::journal::replication::has_transactions;
use crate::model_cost::MIN_USED_PERCENT;
use crate::origin::{self, Role};
use crate::receipt::Receipt;
use crate::rpc::RpcFuture;
use crate::session::{Session, Step, began, estimate, run, run_rest};
use crate::session::{check_cost, check_signer};
use crate::submit::{ChainModel, EVENT, Submission, compressed, require_fourth_encoding};
use crate::{Account, ChainError, Felt};
use obelysk_protocol::verifier::registered::Registered;
use serde_json::{Value, json};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

/// Checks that `contract` is a trusted verifier that supports this model, and returns its ABI.
async fn check_verifier(
    chain: &Chain,
    model: &ChainModel,
    contract: Felt,
    account: &Account,
    home: &Path,
) -> Result<Abi, ChainError> {
    let abi = model.preflight(chain, contract).await?;
    origin::check_for_account(chain, contract, Role::Verifier, account, home)
        .await
        .map(|()| abi)
}

/// Registers the proof's model, unless it is already registered.
pub async fn register(
    args: &SubmitArgs,
    model: &Registered,
    proof: &[u8],
    home: &Path,
) -> Result<Report, ChainError> {
    let chain_model = ChainModel::new(model, proof)?;
    let account = args.account()?;
    let chain = args.pay.node.connect().await?;
    check_verifier(&chain, &chain_model, args.contract, &account, home).await?;
    let subject = format!("model {:#x}", chain_model.key());
    let details = json!({ "key": chain_model.key(), "contract": args.contract });
    if chain_model.is_registered(&chain, args.contract).await? {
        return Ok(completion_report(
            &chain,
            &subject,
            "registered",
            details,
            None,
        ));
    }
    if args.pay.fee.dry_run {
        let estimates = estimate(
            &chain,
            &account,
            &[chain_model.registration(args.contract)?],
        )
        .await?;
        return Ok(dry_run_report(&subject, "registered", details, &estimates));
    }
    let landed = send_registration(args, &chain, &account, &chain_model, home)
        .await?
        .0
        .pop();
    Ok(completion_report(
        &chain,
        &subject,
        "registered",
        details,
        landed.as_ref(),
    ))
}

/// Sends the model's registration, and returns its transaction and the total fee paid.
async fn send_registration(
    args: &SubmitArgs,
    chain: &Chain,
    account: &Account,
    chain_model: &ChainModel,
    home: &Path,
) -> Result<(Vec<LandedTransaction>, u128), ChainError> {
    let journal = registration_journal(args, chain, account, chain_model, home);
    run(
        chain,
        account,
        &[chain_model.registration(args.contract)?],
        args.pay.fee.options(),
        &journal,
    )
    .await
}

fn registration_journal(
    args: &SubmitArgs,
    chain: &Chain,
    account: &Account,
    chain_model: &ChainModel,
    home: &Path,
) -> PathBuf {
    journal_path(
        home,
        "register",
        [
            chain.id(),
            args.contract,
            account.address(),
            chain_model.key(),
        ],
    )
}

/// Submits a proof that has already been verified locally and split into transactions. First
/// registers the model for the input's shape if necessary. The fee limit covers both.
///
/// # Errors
/// Fails like [`submit`], except for errors about the proof itself.
pub fn register_and_deliver<'a>(
    args: &'a SubmitArgs,
    account: &'a Account,
    submission: &'a Submission,
    home: &'a Path,
) -> CommandFuture<'a> {
    Box::pin(async move {
        let chain = args.pay.node.connect().await?;
        let (args, submission) = redirect(args, submission.clone());
        register_and_deliver_inner(&args, &chain, account, &submission, home).await
    })
}

/// Directs a submission to the verifier that `args.contract` stands for.
fn redirect(args: &SubmitArgs, submission: Submission) -> (SubmitArgs, Submission) {
    let contract = submission.model.verifier(args.contract);
    let args = SubmitArgs {
        contract,
        ..args.clone()
    };
    (args, submission.with_contract(contract))
}

fn session_journal(
    chain: &Chain,
    contract: Felt,
    account: &Account,
    submission: &Submission,
    home: &Path,
) -> PathBuf {
    let ids = [chain.id(), contract, account.address(), submission.session];
    journal_path(home, "submit", ids)
}

/// Returns the packing of a submission's calls into transactions that this account sends.
///
/// A journal is tied to one packing, so a session resumes with the same one. Otherwise `patched`,
/// or `fullest` at an earlier verifier, is for joint trees and an account that is charged by gas.
/// `steps` leaves room for a paymaster's overhead and for the higher price of Cairo steps, and `lightest`
/// also for the margin that a paymaster adds to that price.
async fn choose_packing<'a>(
    chain: &Chain,
    abi: &Abi,
    account: &Account,
    submission: &'a Submission,
    journal: &Path,
) -> Result<&'a [Step], ChainError> {
    let Submission {
        steps,
        fullest,
        patched,
        lightest,
        ..
    } = submission;
    let mut packings = [patched, fullest, steps, lightest].into_iter();
    if let Some(begun) = packings.find(|packing| began(chain, account, packing, journal)) {
        return Ok(begun);
    }
    let is_charged_by_steps = || chain.is_charged_by_steps(account.address());
    if account.paymaster().is_some() {
        return Ok(if is_charged_by_steps().await? {
            lightest
        } else {
            steps
        });
    }
    if !submission.model.has_joint_trees() || is_charged_by_steps().await? {
        return Ok(steps);
    }
    Ok(require_fourth_encoding(abi).map_or(fullest, |()| patched))
}

async fn register_and_deliver_inner(
    args: &SubmitArgs,
    chain: &Chain,
    account: &Account,
    submission: &Submission,
    home: &Path,
) -> Result<Report, ChainError> {
    let abi = check_verifier(chain, &submission.model, args.contract, account, home).await?;
    if submission.model.is_compressed() {
        return deliver(args, chain, &abi, account, submission, home).await;
    }
    let mut args = args.clone();
    let chain_model = &submission.model;
    // Skip registration if anyone has already registered the model. Any fee that the local journal
    // shows this account paid for it still counts towards the limit.
    let registration_fee = if chain_model.is_registered(chain, args.contract).await? {
        let journal = registration_journal(&args, chain, account, chain_model, home);
        let steps = [chain_model.registration(args.contract)?];
        let session = journal
            .exists()
            .then(|| Session::open(chain, account, &steps, args.pay.fee.options(), &journal));
        session
            .and_then(Result::ok)
            .map_or(0, |session| session.paid())
    } else {
        send_registration(&args, chain, account, chain_model, home)
            .await?
            .1
    };
    args.pay.fee.max_fee = args
        .pay
        .fee
        .max_fee
        .map(|limit| limit.saturating_sub(registration_fee));
    deliver(&args, chain, &abi, account, submission, home).await
}

/// Submits a proof to the verifier contract and reports the contract's verdict. Journals are stored
/// under `home`.
///
/// # Errors
/// Fails if the proof is rejected or unsuitable for the chain, if the model is not registered, on
/// any [`Session`] error, or if the contract's event does not match this proof.
pub fn submit<'a>(
    args: &'a SubmitArgs,
    inputs: ModelAndProof<'a>,
    home: &'a Path,
) -> CommandFuture<'a> {
    let (model, proof) = inputs;
    Box::pin(submit_inner(args, model, proof, home))
}

/// Checks the account and the verifier of compressed proofs, which is worth doing before minutes of proving.
/// Returns the account.
///
/// # Errors
/// Fails if the account cannot be loaded, or the network has no such verifier.
pub fn check_compressed<'a>(args: &'a SubmitArgs, home: &'a Path) -> RpcFuture<'a, Account> {
    Box::pin(async move {
        let account = args.account()?;
        check_compressed_verifier(args, &account, home).await?;
        Ok(account)
    })
}

/// Like [`check_compressed`], for an account that is already loaded.
///
/// # Errors
/// Fails if the network has no such verifier.
pub fn check_compressed_verifier<'a>(
    args: &'a SubmitArgs,
    account: &'a Account,
    home: &'a Path,
) -> RpcFuture<'a, ()> {
    Box::pin(async move {
        let chain = args.pay.node.connect().await?;
        let contract = compressed::resolve_verifier(args.contract);
        if chain.class_hash_at(contract).await?.is_none() {
            return Err(ChainError::Input(format!(
                "there is no contract at {contract:#x}: `obelysk chain publish --compressed` deploys the verifier of compressed proofs"
            )));
        }
        compressed::check_abi(&chain.abi_at(contract).await?, contract)?;
        origin::check_for_account(&chain, contract, Role::Verifier, account, home).await
    })
}

/// Checks that the account could pay for a compressed proof of about this much L2 gas, at the current price. This
/// too is worth doing before minutes of proving.
///
/// # Errors
/// Fails if the account rejects its key, or if even the least likely fee exceeds the limit or the balance.
pub fn check_funds<'a>(args: &'a SubmitArgs, account: &'a Account, gas: u64) -> RpcFuture<'a, ()> {
    Box::pin(async move {
        // A paymaster may pay the fees itself, and a dry run pays none. Fixed bounds replace the estimate.
        let options = args.pay.fee.options();
        if account.paymaster().is_some() || args.pay.fee.dry_run || options.bounds.is_some() {
            return Ok(());
        }
        let chain = args.pay.node.connect().await?;
        check_signer(&chain, account).await?;
        let usage = Bounds {
            l2_gas: Bound {
                amount: gas / 100 * MIN_USED_PERCENT as u64,
                price: chain.l2_gas_price().await?,
            },
            ..Bounds::default()
        };
        let bounds = account.bid().add_margins(&usage, u64::MAX);
        if check_cost(&chain, account, &[bounds], 0, options.max_fee)
            .await
            .is_ok()
        {
            return Ok(());
        }
        // The message names the expected fee, so that the next try is not refused again after the wrap.
        let mut usage = usage;
        usage.l2_gas.amount = gas;
        let bounds = account.bid().add_margins(&usage, u64::MAX);
        check_cost(&chain, account, &[bounds], 0, options.max_fee).await
    })
}

/// Returns the report of a compressed proof's submission if its claim needs none.
///
/// # Errors
/// Fails if the node is unreachable.
pub fn report_if_verified<'a>(
    args: &'a SubmitArgs,
    model: &'a ChainModel,
) -> RpcFuture<'a, Option<Report>> {
    Box::pin(async move {
        let chain = args.pay.node.connect().await?;
        let contract = compressed::resolve_verifier(args.contract);
        let details = json!({ "key": model.key(), "claim": model.claim(), "session": null, "contract": contract });
        let is_verified = model.is_verified(&chain, contract).await?;
        Ok(is_verified.then(|| completion_report(&chain, "the claim", "verified", details, None)))
    })
}

async fn submit_inner(
    args: &SubmitArgs,
    model: &Registered,
    proof: &[u8],
    home: &Path,
) -> Result<Report, ChainError> {
    let account = args.account()?;
    let submission = Submission::new(model, proof, args.contract, account.address(), args.salt)?;
    let chain = args.pay.node.connect().await?;
    let (args, submission) = redirect(args, submission);
    let args = &args;
    let abi = check_verifier(&chain, &submission.model, args.contract, &account, home).await?;
    let is_registered = submission
        .model
        .is_registered(&chain, args.contract)
        .await?;
    match (is_registered, args.register, args.pay.fee.dry_run) {
        (false, false, _) => return Err(ChainError::NotRegistered(submission.model.key())),
        (false, true, true) => {
            let journal = session_journal(&chain, args.contract, &account, &submission, home);
            let steps = [
                &[submission.model.registration(args.contract)?][..],
                choose_packing(&chain, &abi, &account, &submission, &journal).await?,
            ]
            .concat();
            return Ok(dry_run_report(
                "the proof",
                "submitted",
                submission_details(args, &submission),
                &estimate(&chain, &account, &steps).await?,
            ));
        }
        (_, true, false) => {
            return register_and_deliver_inner(args, &chain, &account, &submission, home).await;
        }
        _ => {}
    }
    deliver(args, &chain, &abi, &account, &submission, home).await
}

/// Sends the proof of a registered model to a contract whose ABI has already been checked.
async fn deliver(
    args: &SubmitArgs,
    chain: &Chain,
    abi: &Abi,
    account: &Account,
    submission: &Submission,
    home: &Path,
) -> Result<Report, ChainError> {
    let chain_model = &submission.model;
    let details = submission_details(args, submission);
    let journal = session_journal(chain, args.contract, account, submission, home);
    let steps = choose_packing(chain, abi, account, submission, &journal).await?;
    if args.pay.fee.dry_run {
        return Ok(dry_run_report(
            "the proof",
            "submitted",
            details,
            &estimate(chain, account, steps).await?,
        ));
    }
    // Another account may have sent the proof while a limit or the balance delayed this one.
    if !has_transactions(&journal) && chain_model.is_verified(chain, args.contract).await? {
        return Ok(completion_report(
            chain,
            "the claim",
            "verified",
            details,
            None,
        ));
    }
    let (skipped, landed, paid) =
        match run_rest(chain, account, steps, args.pay.fee.options(), &journal).await {
            // Another run of this session has already completed it.
            Err(error)
                if error.may_be_done() && chain_model.is_verified(chain, args.contract).await? =>
            {
                return Ok(completion_report(
                    chain,
                    "the claim",
                    "verified",
                    details,
                    None,
                ));
            }
            result => result?,
        };
    let labels: Vec<&str> = steps[skipped..]
        .iter()
        .map(|step| step.label.as_str())
        .collect();
    let receipt = Receipt::new(
        chain,
        account.address(),
        args.contract,
        &labels,
        &landed,
        paid,
        Some((abi, EVENT)),
    )?;
    if let Some(event) = &receipt.event {
        submission.check(event)?;
    }
    if let Some(path) = &args.receipt {
        receipt.write(path)?;
    }
    let mut text = format!(
        "verified: key {:#x}, claim {:#x}",
        chain_model.key(),
        chain_model.claim()
    );
    for line in &receipt.transactions {
        let _ = write!(
            text,
            "\n  {:#x} in block {}, {} L2 gas, {} STRK: {}",
            line.hash, line.block, line.l2_gas, line.fee, line.label
        );
    }
    let _ = write!(text, "\n  total {} STRK", receipt.paid);
    if let Some(page) = landed
        .last()
        .and_then(|last| chain.network().explorer(last.hash))
    {
        let _ = write!(text, "\n{page}");
    }
    Ok(Report {
        text,
        json: json!(receipt),
    })
}

fn submission_details(args: &SubmitArgs, submission: &Submission) -> Value {
    let chain_model = &submission.model;
    json!({ "key": chain_model.key(), "claim": chain_model.claim(), "session": submission.session, "contract": args.contract })
}

/// Returns the journal path for an operation. Each combination of chain, contract, account and
/// object has its own journal.
pub(super) fn journal_path(home: &Path, operation: &str, ids: [Felt; 4]) -> PathBuf {
    let [chain, contract, account, object] = ids;
    home.join("chain")
        .join(format!("{operation}-{chain:#x}-{contract:#x}-{account:#x}"))
        .join(format!("{object:#x}.journal"))
}
