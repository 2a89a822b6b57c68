//! Implements `pool status` and `pool check`, which read the public state of a pool and need
//! neither a wallet nor an account.

use super::{CheckArgs, ReadArgs, Report};
use crate::amount::Token;
use crate::contract::Pool;
use crate::event::Event;
use crate::ledger::TxLocation;
use crate::text::pluralise;
use crate::{Address, PoolError, address};
use obelysk_notes::{Deposit, LEAVES};
use obelysk_starknet::Felt;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Maximum number of waiting deposits listed in the text report.
const LISTED_DEPOSITS: usize = 20;

/// Summary of a pool's deposits and spends, computed from all of its events.
#[derive(Default)]
pub(crate) struct PoolActivity {
    /// Deposits that are waiting for the screener (the account that admits deposits), by id.
    pub waiting: BTreeMap<u64, Deposit>,
    /// For each asset, the number of admitted deposits and the accounts that paid them.
    admitted: BTreeMap<u32, (usize, BTreeSet<Felt>)>,
    spend_count: usize,
    /// The last block whose events are included.
    block: u64,
}

impl PoolActivity {
    pub(crate) async fn read(pool: &Pool) -> Result<Self, PoolError> {
        let head = pool.chain.head().await?;
        let mut activity = Self {
            block: head.number,
            ..Self::default()
        };
        pool.read_events(
            pool.info.first_block.min(head.number),
            head,
            &mut |_, event| {
                match event {
                    Event::Deposited(deposit, _) => {
                        activity.waiting.insert(deposit.id, deposit);
                    }
                    Event::Reclaimed { id } => {
                        activity.waiting.remove(&id);
                    }
                    Event::Admitted { id, .. } => {
                        let deposit = activity.waiting.remove(&id).ok_or_else(|| {
                            PoolError::Events(format!("deposit {id} was admitted but never made"))
                        })?;
                        let (count, payers) = activity.admitted.entry(deposit.asset).or_default();
                        *count += 1;
                        payers.insert(deposit.payer);
                    }
                    Event::Spent { .. } => activity.spend_count += 1,
                    Event::Grown { .. } | Event::Other => {}
                }
                Ok(())
            },
        )
        .await?;
        Ok(activity)
    }
}

pub async fn list_tokens(pool: &Pool) -> Result<Vec<Token>, PoolError> {
    let mut tokens = Vec::new();
    pool.update_tokens(&mut tokens).await.map(|()| tokens)
}

/// Reports the pool's address and the accounts that act as its owner, screener and relayer.
pub(crate) fn roles_report(pool: &Pool) -> Report {
    let info = &pool.info;
    let format_account = |account: Felt| {
        if account == Felt::ZERO {
            "none".to_owned()
        } else {
            format!("{account:#x}")
        }
    };
    let network = pool.chain.network().to_string();
    let owner = format_account(info.owner);
    let screener = format_account(info.screener);
    let relayer = format_account(info.relayer);
    Report {
        text: format!(
            "pool     {:#x} on {network}\nowner    {owner}\nscreener {screener}\nrelayer  \
             {relayer}",
            pool.address
        ),
        json: json!({
            "pool": pool.address, "network": network, "owner": info.owner, "screener": info.screener, "relayer": info.relayer,
            "verifier": info.verifier, "first_block": info.first_block, "paused": info.paused,
        }),
    }
}

pub async fn status(args: &ReadArgs, home: &Path) -> Result<Report, PoolError> {
    let pool = args.place.open(&args.node, home).await?;
    let activity = PoolActivity::read(&pool).await?;
    let tokens = list_tokens(&pool).await?;
    let Report { mut text, mut json } = roles_report(&pool);
    let size = pool.info.tree_size;
    let root = pool.info.root;
    text += &format!(
        "\ntree     {size} of {LEAVES} leaves after {}, root {root:#x}",
        pluralise(activity.spend_count, "spend")
    );
    if pool.info.paused {
        text += "\ndeposits are paused";
    }
    let mut assets = Vec::new();
    let mut waiting = Vec::new();
    for token in &tokens {
        let asset_state = pool.asset_state(token.id).await?;
        let (deposits, payers) = activity
            .admitted
            .get(&token.id)
            .map_or((0, 0), |(count, payers)| (*count, payers.len()));
        let [held, cap, min_deposit] = [asset_state.held, asset_state.cap, asset_state.min_deposit]
            .map(|units| token.format_short(units));
        text += &format!(
            "\nasset {}  token {:#x}: holds {held} of at most {cap}, minimum deposit {min_deposit}",
            token.id, token.address
        );
        text += &format!(
            "\n         anonymity set: {} from {}",
            pluralise(deposits, "deposit"),
            pluralise(payers, "account")
        );
        let [held, cap, min_deposit, queued] = [
            asset_state.held,
            asset_state.cap,
            asset_state.min_deposit,
            asset_state.waiting,
        ]
        .map(|units| token.amount_json(units));
        assets.push(json!({ "asset": token.json(), "held": held, "cap": cap, "least": min_deposit, "waiting": queued, "deposits": deposits, "depositors": payers }));
    }
    for deposit in activity.waiting.values() {
        let Some(token) = tokens.iter().find(|token| token.id == deposit.asset) else {
            continue;
        };
        if waiting.len() < LISTED_DEPOSITS {
            text += &format!(
                "\nwaiting  deposit {}: {} from {:#x}",
                deposit.id,
                token.format_short(deposit.amount),
                deposit.payer
            );
        }
        let amount = token.amount_json(deposit.amount);
        waiting.push(json!({ "deposit": deposit.id, "asset": token.id, "amount": amount, "payer": deposit.payer, "refund": deposit.refund }));
    }
    if waiting.len() > LISTED_DEPOSITS {
        text += &format!(
            "\nwaiting  {} more, which --json lists",
            waiting.len() - LISTED_DEPOSITS
        );
    }
    (json["block"], json["size"], json["root"], json["spends"]) = (
        json!(activity.block),
        json!(size),
        json!(root),
        json!(activity.spend_count),
    );
    json["assets"] = Value::Array(assets);
    json["waiting"] = Value::Array(waiting);
    Ok(Report { text, json })
}

pub async fn check(args: &CheckArgs, home: &Path) -> Result<Report, PoolError> {
    let note = address::decode_opening(&args.opening)?;
    if args
        .to
        .as_deref()
        .map(str::parse::<Address>)
        .transpose()?
        .is_some_and(|to| to.owner != note.owner)
    {
        return Err(PoolError::Input(
            "this opening belongs to a note of another wallet".to_owned(),
        ));
    }
    let pool = args.look.place.open(&args.look.node, home).await?;
    // The domain separates this pool's hashes from those of other pools.
    let leaf = note.commitment(&pool.domain)?;
    let head = pool.chain.head().await?;
    let mut creating_transaction = None;
    pool.read_events(
        pool.info.first_block.min(head.number),
        head,
        &mut |emitted, event| {
            let creates_note = match event {
                Event::Admitted { commitment, .. } => commitment == leaf.felt(),
                Event::Spent {
                    commitments, index, ..
                // Without an index, the spend's commitments were not added to the tree.
                } => index.is_some() && commitments.contains(&leaf),
                _ => false,
            };
            creating_transaction = creating_transaction.or(creates_note.then_some(TxLocation {
                block: emitted.block_number,
                transaction: emitted.transaction_hash,
            }));
            Ok(())
        },
    )
    .await?;
    let location = creating_transaction.ok_or_else(|| {
        PoolError::Input(format!(
            "this pool has no note with this opening: the payment was not made in this pool up to \
             block {}",
            head.number
        ))
    })?;
    let tokens = list_tokens(&pool).await?;
    let token = Token::find(&tokens, &note.asset.to_string())?;
    let owner = note.owner.felt();
    let description = format!(
        "a note of {} of token {:#x}",
        token.format_long(note.value),
        token.address
    );
    Ok(Report {
        text: format!(
            "{description} for owner {owner:#x} was created by transaction {:#x} in block {}",
            location.transaction, location.block
        ),
        json: json!({ "asset": token.json(), "amount": token.amount_json(note.value), "owner": owner, "made": location }),
    })
}
