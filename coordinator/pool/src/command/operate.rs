//! Implements the `pool` subcommands that send transactions: `deploy`, `register`, `set`, `admit`,
//! `reclaim` and `relay`. Each command reads the pool's state first and sends only the changes that
//! are still needed.
//!
//! The screener is the account that admits deposits. A relayer submits other users' spends for a
//! fee.

use super::status::{PoolActivity, list_tokens, roles_report};
use super::{
    AdmitArgs, AssetArgs, NewPoolArgs, ReclaimArgs, RelayArgs, Report, SendArgs, SetArgs,
    build_sender,
};
use crate::amount::Token;
use crate::contract::{self, POOL, Pool, VERIFIER};
use crate::relay::admission::Admission;
use crate::relay::sender::RelaySender;
use crate::relay::{Terms, server};
use crate::{PoolError, spend};
use obelysk_starknet::Felt;
use obelysk_starknet::chain::STRK;
use obelysk_starknet::command::{completion_report, describe_transaction, dry_run_report, felt};
use obelysk_starknet::deploy::Deployment;
use obelysk_starknet::fee::strk_rounded_up;
use obelysk_starknet::sender::Sender;
use obelysk_starknet::session::Step;
use obelysk_starknet::terminal::note;
use obelysk_starknet::transaction::Call;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::Path;
use tokio::net::TcpListener;

/// L2 gas needed to deploy a pool, rounded up. It is a constant because the deployment cannot be
/// simulated before its classes are declared.
const DEPLOY_GAS: u64 = 7_000_000;
/// Maximum number of deposits in one `admit` transaction.
const MAX_ADMITTED: usize = 64;

pub async fn deploy(args: &NewPoolArgs, home: &Path) -> Result<Report, PoolError> {
    if args.verifier.is_some_and(|class| class != VERIFIER.class) {
        return Err(PoolError::Input(format!(
            "wallets refuse pools whose verifier is not {:#x}: remove --verifier",
            VERIFIER.class
        )));
    }
    let sender = Sender {
        account: args.pay.load()?,
        chain: contract::connect(&args.pay.node, None).await?,
        home: home.to_owned(),
    };
    let arguments = vec![
        args.owner.unwrap_or(sender.account.address()),
        args.screener,
        args.relayer,
        VERIFIER.class,
        args.salt,
    ];
    let deployment = Deployment {
        class: POOL.class,
        salt: args.salt,
        arguments,
    };
    let address = deployment.address();
    let plan = sender
        .plan(&[VERIFIER, POOL], &args.artifacts, deployment, DEPLOY_GAS)
        .await?;
    if args.pay.fee.dry_run {
        return Ok(dry_run_report(
            &format!("pool {address:#x}"),
            "deployed",
            json!({ "pool": address }),
            plan.estimates(),
        ));
    }
    let sent = sender.publish(&plan, args.pay.fee.options()).await?;
    let mut report = roles_report(&Pool::open(sender.chain.clone(), address).await?);
    let mut transactions = Vec::new();
    for (label, landed) in &sent {
        let (line, mut transaction_json) = describe_transaction(&sender.chain, landed);
        report.text += &format!("\n{label}: {line}");
        transaction_json["label"] = json!(label);
        transactions.push(transaction_json);
    }
    if sent.is_empty() {
        report.text += "\nthe pool is already deployed; nothing was sent";
    }
    // The pool exists, so a failure to record it must not hide its address.
    report.text += &match super::default_pool::record(home, &args.pay.node.network, address) {
        Ok(()) => "\nlater commands use this pool unless you name another".to_owned(),
        Err(error) => format!("\nwarning: {error}"),
    };
    report.json["sent"] = json!(!sent.is_empty());
    report.json["transactions"] = Value::Array(transactions);
    Ok(report)
}

/// An open pool and the account that sends transactions to it.
struct Operator<'a> {
    pool: Pool,
    sender: Sender,
    args: &'a SendArgs,
}

impl<'a> Operator<'a> {
    async fn open(args: &'a SendArgs, home: &Path) -> Result<Self, PoolError> {
        let pool = args.place.open(&args.pay.node, home).await?;
        Ok(Self {
            sender: build_sender(&args.pay, &pool, home)?,
            pool,
            args,
        })
    }

    /// Checks that the sending account is `required`, the account that has the given role.
    fn require_role(&self, required: Felt, role: &str) -> Result<(), PoolError> {
        match self.sender.account.address() {
            actual if actual == required => Ok(()),
            actual => Err(PoolError::Input(format!(
                "only {role} ({required:#x}) can do this, but the account in use is {actual:#x}: \
                 switch accounts"
            ))),
        }
    }

    /// Sends the calls that the caller has just found to be necessary, or simulates them in a dry
    /// run. Sends nothing if `calls` is empty.
    async fn send(
        &self,
        subject: &str,
        verb: &str,
        details: Value,
        calls: Vec<Call>,
    ) -> Result<Report, PoolError> {
        let fee = self.args.pay.fee;
        let step = Step::new("the transaction", calls);
        if step.calls.is_empty() {
            return Ok(completion_report(
                &self.pool.chain,
                subject,
                verb,
                details,
                None,
            ));
        }
        if fee.dry_run {
            return Ok(dry_run_report(
                subject,
                verb,
                details,
                &[self.sender.simulate(&step).await?],
            ));
        }
        note(&format!("{subject} will be {verb}"));
        // A completed journal (the sender's record of a signed transaction) for the same calls is
        // left over from an earlier, identical change, so it is discarded.
        if self.sender.ended(&step) {
            self.sender.forget(&step.calls);
        }
        let landed = self.sender.send(&step, fee.options()).await?;
        self.sender.forget(&step.calls);
        Ok(completion_report(
            &self.pool.chain,
            subject,
            verb,
            details,
            Some(&landed),
        ))
    }
}

/// Parses an asset and an amount, such as `STRK=3`, into the token and its base units.
fn parse_asset_amount<'a>(tokens: &'a [Token], text: &str) -> Result<(&'a Token, u128), PoolError> {
    let (asset, amount) = text.rsplit_once('=').ok_or_else(|| {
        PoolError::Input(format!(
            "{text} does not name an asset: use the form STRK=3"
        ))
    })?;
    let token = Token::find(tokens, asset)?;
    Ok((token, token.parse_amount(amount)?))
}

pub async fn register(args: &AssetArgs, home: &Path) -> Result<Report, PoolError> {
    let token_name = args.token.trim().to_ascii_lowercase();
    let address = if token_name == "strk" {
        STRK
    } else {
        felt(&token_name).map_err(PoolError::Input)?
    };
    let operator = Operator::open(&args.send, home).await?;
    let pool = &operator.pool;
    operator.require_role(pool.info.owner, "the pool's owner")?;
    let registered = list_tokens(pool)
        .await?
        .into_iter()
        .find(|token| token.address == address);
    let token = match registered.clone() {
        Some(token) => token,
        None => pool
            // Asset ids start at 1, so this is the id that the token will get.
            .token(pool.info.asset_count + 1, address)
            .await
            .map_err(|error| match error {
                error if error.is_network() => error,
                _ => PoolError::Input(format!(
                    "there is no token at {address:#x} on this network: check its address"
                )),
            })?,
    };
    let cap = token.parse_amount(&args.cap)?;
    let min_deposit = token.parse_positive_amount(&args.least)?;
    let mut calls = Vec::new();
    if registered.is_none() {
        calls.push(pool.call(
            "register_asset",
            vec![address, cap.into(), min_deposit.into()],
        )?);
    } else if pool
        .asset_state(token.id)
        .await
        .map(|asset_state| (asset_state.cap, asset_state.min_deposit))?
        != (cap, min_deposit)
    {
        return Err(PoolError::Input(format!(
            "the token is already registered as asset {} with different limits: use `pool set \
             --cap` to change its cap",
            token.id
        )));
    }
    let subject = format!(
        "token {address:#x}, as asset {} with a cap of {} and a minimum deposit of {},",
        token.id,
        token.format_long(cap),
        token.format_long(min_deposit)
    );
    operator
        .send(
            &subject,
            "registered",
            json!({ "asset": token.json(), "cap": token.amount_json(cap), "least": token.amount_json(min_deposit) }),
            calls,
        )
        .await
}

pub async fn set(args: &SetArgs, home: &Path) -> Result<Report, PoolError> {
    let operator = Operator::open(&args.send, home).await?;
    let pool = &operator.pool;
    let info = operator.pool.info;
    operator.require_role(info.owner, "the pool's owner")?;
    let tokens = list_tokens(pool).await?;
    let mut calls = Vec::new();
    let mut changes = Vec::new();
    let pause = (args.pause || args.resume).then_some(Felt::from(args.pause));
    let settings = [
        ("pause_deposits", "paused", pause, info.paused.into()),
        ("set_screener", "screener", args.screener, info.screener),
        ("set_relayer", "relayer", args.relayer, info.relayer),
    ];
    for (entry_point, name, wanted, current) in settings {
        let Some(wanted) = wanted else { continue };
        changes.push(if name == "paused" {
            format!("deposits {}", if args.pause { "paused" } else { "enabled" })
        } else {
            format!("{name} {wanted:#x}")
        });
        calls.extend((wanted != current).then_some(pool.call(entry_point, vec![wanted])?));
    }
    for text in &args.cap {
        let (token, cap) = parse_asset_amount(&tokens, text)?;
        changes.push(format!("a cap of {}", token.format_long(cap)));
        calls.extend(
            (pool.asset_state(token.id).await?.cap != cap)
                .then_some(pool.call("set_cap", vec![token.id.into(), cap.into()])?),
        );
    }
    operator
        .send(
            &format!("the configuration ({})", changes.join(", ")),
            "set",
            json!({ "pool": pool.address }),
            calls,
        )
        .await
}

pub async fn admit(args: &AdmitArgs, home: &Path) -> Result<Report, PoolError> {
    let operator = Operator::open(&args.send, home).await?;
    let pool = &operator.pool;
    if pool.info.screener != Felt::ZERO {
        operator.require_role(pool.info.screener, "the pool's screener")?;
    }
    let mut waiting = PoolActivity::read(pool).await?.waiting;
    let ids: Vec<u64> = if args.all {
        waiting.keys().copied().take(MAX_ADMITTED).collect()
    } else {
        args.deposits.clone()
    };
    if ids.len() > MAX_ADMITTED {
        return Err(PoolError::Input(format!(
            "a transaction can admit at most {MAX_ADMITTED} deposits: list fewer"
        )));
    }
    let mut calldata = vec![Felt::from(ids.len())];
    for id in &ids {
        calldata.extend(
            waiting
                .remove(id)
                .ok_or_else(|| not_waiting_error(*id))?
                .felts(),
        );
    }
    let calls = if ids.is_empty() {
        Vec::new()
    } else {
        vec![pool.call("admit", calldata)?]
    };
    let listed: Vec<String> = ids.iter().map(u64::to_string).collect();
    let subject = if ids.is_empty() {
        "every deposit".to_owned()
    } else {
        format!("deposit {}", listed.join(", "))
    };
    let mut report = operator
        .send(
            &subject,
            "admitted",
            json!({ "deposits": ids, "left": waiting.len() }),
            calls,
        )
        .await?;
    if !waiting.is_empty() {
        report.text += &format!("\n{} more waiting", waiting.len());
    }
    Ok(report)
}

fn not_waiting_error(id: u64) -> PoolError {
    PoolError::Input(format!(
        "deposit {id} is not waiting: it was admitted, reclaimed or never made; `pool status` \
         lists the waiting deposits"
    ))
}

pub async fn reclaim(args: &ReclaimArgs, home: &Path) -> Result<Report, PoolError> {
    let operator = Operator::open(&args.send, home).await?;
    let pool = &operator.pool;
    let id = args.deposit;
    let deposit = PoolActivity::read(pool)
        .await?
        .waiting
        .remove(&id)
        .ok_or_else(|| not_waiting_error(id))?;
    operator.require_role(deposit.refund, "the deposit's refund address")?;
    let token = pool
        .token(deposit.asset, pool.asset_state(deposit.asset).await?.token)
        .await?;
    let details = json!({ "deposit": id, "asset": token.json(), "amount": token.amount_json(deposit.amount) });
    let calls = vec![pool.call("reclaim", deposit.felts().to_vec())?];
    operator
        .send(
            &format!("deposit {id} of {}", token.format_long(deposit.amount)),
            "reclaimed",
            details,
            calls,
        )
        .await
}

pub async fn relay(
    args: &RelayArgs,
    home: &Path,
    on_start: &(dyn Fn(&Report) + Sync),
) -> Result<Report, PoolError> {
    let Operator { pool, sender, .. } = Operator::open(&args.send, home).await?;
    let tokens = list_tokens(&pool).await?;
    let fee = args.send.pay.fee;
    // Estimates the gas cost of one spend from its maximum size in felts and its gas.
    let gas_cost = sender
        .project("a spend", spend::MAX_FELTS, spend::GAS)
        .await?
        .fee;
    let mut fees = BTreeMap::new();
    let mut fee_labels = Vec::new();
    for text in &args.fee {
        let (token, units) = parse_asset_amount(&tokens, text)?;
        if units == 0 || fees.insert(token.id, units).is_some() {
            return Err(PoolError::Input(format!(
                "--fee {text}: each asset needs exactly one fee, which must be more than 0"
            )));
        }
        if token.address != STRK && fee.max_fee.is_none() {
            return Err(PoolError::Input(format!(
                "the relayer cannot compare a fee in {} with the gas cost: limit the gas per \
                 spend with --max-fee STRK",
                token.symbol
            )));
        }
        if token.address == STRK && units < gas_cost {
            note(&format!(
                "a spend currently costs up to {} STRK in gas; spends are refused while that \
                 exceeds the fee",
                strk_rounded_up(gas_cost)
            ));
        }
        fee_labels.push(token.format_long(units));
    }
    let terms = Terms {
        chain: pool.chain.id(),
        pool: pool.address,
        account: sender.account.address(),
        fees,
    };
    let mut json = terms.json();
    let offer = format!(
        "spends of pool {:#x} for {}, paid to {:#x}",
        pool.address,
        fee_labels.join(" or "),
        terms.account
    );
    if fee.dry_run {
        return Ok(Report {
            text: format!(
                "the relayer would relay {offer}; each spend currently costs about {} STRK",
                strk_rounded_up(gas_cost)
            ),
            json,
        });
    }
    let listen_error = |e: std::io::Error| {
        PoolError::Input(format!(
            "cannot listen on {} ({e}): give --listen another address",
            args.listen
        ))
    };
    let listener = TcpListener::bind(args.listen).await.map_err(listen_error)?;
    let url = format!("http://{}", listener.local_addr().map_err(listen_error)?);
    json["url"] = json!(url);
    let sender = std::sync::Arc::new(sender);
    let admission = Admission::new(pool.clone(), sender.clone(), terms).await?;
    on_start(&Report {
        text: format!("{url} relays {offer}"),
        json,
    });
    let gas_asset = tokens
        .iter()
        .find(|token| token.address == STRK)
        .map(|token| token.id);
    server::serve(
        listener,
        admission,
        RelaySender {
            pool,
            sender,
            gas_asset,
            options: fee.options(),
            loss_budget: args.max_loss.max(1),
        },
    )
    .await;
    Err(PoolError::Internal(
        "the relayer stopped unexpectedly".to_owned(),
    ))
}
