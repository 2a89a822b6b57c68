//! Implements `deposit`, `transfer`, `withdraw` and `batch`. The arguments are parsed into orders
//! (requests to pay an amount to a payee), and all orders are checked before the first one is paid.
//! The check yields a forecast of each order's fees, transactions and warnings.

use super::duplicates::{RetryPolicy, recent_duplicate, row_for_id};
use super::{
    AmountArgs, BatchArgs, Confirm, DepositArgs, Outcome, Report, SendArgs, SpendArgs,
    TransferArgs, WalletArgs, WithdrawArgs, build_sender,
};
use crate::amount::Token;
use crate::batch::{self, Line};
use crate::forecast::{Forecast, Forecaster};
use crate::payer::{Payer, PaymentReceipt};
use crate::payment::{Action, BatchRow, Order, PaymentState};
use crate::relay::RelayerClient;
use crate::text::{pluralise, sanitise};
use crate::{Address, PoolError, address};
use obelysk_starknet::Felt;
use obelysk_starknet::command::describe_transaction;
use obelysk_starknet::fee::{strk, strk_rounded_up};
use obelysk_starknet::terminal::note;
use serde_json::{Value, json};
use std::path::Path;

/// Default minimum age, in blocks, of the Merkle root that a spend uses on public networks. All
/// wallets use the same value, because a newer root would reveal that a recent note is being spent.
const CONFIRMATIONS: u64 = 10;
/// Maximum number of invalid batch lines listed in an error.
const MAX_LISTED_ERRORS: usize = 10;

/// An order and the batch line or `--id` that it came from.
struct OrderItem {
    order: Order,
    row: Option<BatchRow>,
    /// Prefix of messages about this order, such as `line 4: `.
    label: String,
    /// Whether the user has declared, with `--id` or `--again`, that this is not an accidental
    /// duplicate.
    allow_duplicate: bool,
}

pub async fn deposit(
    args: &DepositArgs,
    retry: RetryPolicy<'_>,
    home: &Path,
) -> Result<Outcome, PoolError> {
    if args.calls && retry.id.is_some() {
        return Err(PoolError::Input(
            "--id cannot prevent the printed calls from being sent twice: remove --id or --calls"
                .to_owned(),
        ));
    }
    let refund = args
        .refund
        .as_deref()
        .map(address::parse_account)
        .transpose()?;
    let mut payer = open_payer(&args.wallet, &args.send, home, !args.calls).await?;
    payer.refund = refund;
    payer.remake = args.remake;
    let order = parse_order(
        &payer,
        &line_from_args(
            "deposit",
            &args.sum,
            args.to.as_deref().unwrap_or_default(),
            None,
        ),
    )?;
    let Some(refund) = refund.filter(|_| args.calls) else {
        return pay_single(payer, order, retry).await;
    };
    let token = payer.token(order.asset)?;
    let (attempt, step) = payer.build_deposit(&order, refund)?;
    let mut text = format!(
        "send these calls in one transaction to deposit {} for {}; nothing was sent",
        token.format_long(attempt.amount),
        order.to
    );
    let mut calls = Vec::new();
    for (name, call) in ["approve", "deposit"].iter().zip(&step.calls) {
        let data: Vec<String> = call.data.iter().map(Felt::to_hex_string).collect();
        text += &format!("\n  {:#x} {name} {}", call.to, data.join(" "));
        calls.push(json!({ "contract_address": call.to, "entry_point": name, "calldata": data }));
    }
    let json = json!({ "sent": false, "asset": token.json(), "amount": token.amount_json(attempt.amount), "calls": calls });
    Ok(Outcome::without_payment(Report { text, json }))
}

pub async fn transfer(
    args: &TransferArgs,
    exact: bool,
    retry: RetryPolicy<'_>,
    home: &Path,
) -> Result<Outcome, PoolError> {
    spend(
        &args.spend,
        &line_from_args(
            "transfer",
            &args.sum,
            &args.to,
            args.to_viewing_key.as_deref(),
        ),
        exact,
        retry,
        home,
    )
    .await
}

pub async fn withdraw(
    args: &WithdrawArgs,
    exact: bool,
    retry: RetryPolicy<'_>,
    home: &Path,
) -> Result<Outcome, PoolError> {
    spend(
        &args.spend,
        &line_from_args("withdraw", &args.sum, &args.to, None),
        exact,
        retry,
        home,
    )
    .await
}

async fn spend(
    args: &SpendArgs,
    line: &Line,
    exact: bool,
    retry: RetryPolicy<'_>,
    home: &Path,
) -> Result<Outcome, PoolError> {
    let payer = open_payer_for_spends(args, std::slice::from_ref(line), exact, home).await?;
    let order = parse_order(&payer, line)?;
    pay_single(payer, order, retry).await
}

fn line_from_args(
    action: &str,
    amount_args: &AmountArgs,
    to: &str,
    viewing_key: Option<&str>,
) -> Line {
    let asset = amount_args.asset.clone();
    let amount = amount_args.amount.clone();
    let viewing_key = viewing_key.unwrap_or_default().to_owned();
    Line {
        number: 0,
        action: action.to_owned(),
        asset,
        amount,
        to: to.to_owned(),
        viewing_key,
    }
}

async fn open_payer(
    wallet: &WalletArgs,
    send: &SendArgs,
    home: &Path,
    with_account: bool,
) -> Result<Payer, PoolError> {
    let mut wallet = wallet.open(home, true)?;
    let pool = send.place.open(&send.pay.node, home).await?;
    let sender = with_account
        .then(|| build_sender(&send.pay, &pool, home))
        .transpose()?;
    let ledger_index = wallet.ledger_index(&pool.chain.network().to_string(), pool.address);
    let confirmations = if pool.chain.is_local() {
        0
    } else {
        CONFIRMATIONS
    };
    let fee = send.pay.fee;
    let fees_paid = Default::default();
    let mut payer = Payer {
        pool,
        wallet,
        ledger_index,
        sender,
        relayer: None,
        fee,
        confirmations,
        abandon: false,
        remake: false,
        exact: false,
        refund: None,
        fees_paid,
    };
    payer.scan().await.map(|()| payer)
}

async fn open_payer_for_spends(
    args: &SpendArgs,
    lines: &[Line],
    exact: bool,
    home: &Path,
) -> Result<Payer, PoolError> {
    let deposit_count = lines
        .iter()
        .filter(|line| matches!(parse_action(line), Ok(Action::Deposit)))
        .count();
    // The user must choose the sender explicitly: an account that happens to be in the environment
    // is never used for a spend by default.
    if deposit_count < lines.len() && args.relayer.is_none() && !args.direct {
        return Err(PoolError::Input(
            "no sender was chosen: give --relayer URL, or --direct to send from your own account, \
             which is publicly visible"
                .to_owned(),
        ));
    }
    let mut payer = open_payer(
        &args.wallet,
        &args.send,
        home,
        args.direct || deposit_count > 0,
    )
    .await?;
    payer.exact = exact;
    payer.abandon = args.abandon;
    payer.confirmations = args.confirmations.unwrap_or(payer.confirmations);
    payer.remake = args.remake;
    if let Some(url) = &args.relayer {
        let relayer =
            RelayerClient::connect(url, args.send.place.proxy.as_deref(), &payer.pool).await?;
        if ![Felt::ZERO, relayer.account()].contains(&payer.pool.info.relayer) {
            note(&format!(
                "this relayer is not the one that the pool recommends ({:#x})",
                payer.pool.info.relayer
            ));
        }
        payer.relayer = Some(relayer);
    }
    Ok(payer)
}

fn parse_action(line: &Line) -> Result<Action, PoolError> {
    match line.action.to_ascii_lowercase().as_str() {
        "deposit" => Ok(Action::Deposit),
        "transfer" => Ok(Action::Transfer),
        "withdraw" | "withdrawal" => Ok(Action::Withdraw),
        // The action can be omitted only if the payee is a wallet address. A bare number could be
        // an account or the owner half of a wallet address, and a wrong guess would lose the funds.
        "" if Address::has_address_prefix(&line.to) => Ok(Action::Transfer),
        _ => Err(PoolError::Input(format!(
            "the action is `{}`, but must be deposit, transfer or withdraw",
            sanitise(&line.action, 40)
        ))),
    }
}

fn parse_order(payer: &Payer, line: &Line) -> Result<Order, PoolError> {
    let action = parse_action(line)?;
    let token = Token::find(&payer.ledger().tokens, &line.asset)?;
    let is_entire_balance =
        action != Action::Deposit && line.amount.trim().eq_ignore_ascii_case("all");
    let amount = if is_entire_balance {
        None
    } else {
        Some(token.parse_positive_amount(&line.amount)?)
    };
    let viewing_key = Some(line.viewing_key.as_str()).filter(|key| !key.is_empty());
    let to = match action {
        Action::Withdraw => match address::parse_account(&line.to)? {
            account
                if [payer.pool.address, token.address].contains(&account)
                    || viewing_key.is_some() =>
            {
                return Err(PoolError::Input(
                    "cannot withdraw to the pool, the token contract or a wallet address: give a \
                     Starknet account"
                        .to_owned(),
                ));
            }
            account => format!("{account:#x}"),
        },
        Action::Deposit if line.to.is_empty() => payer.wallet.keys().address().to_string(),
        _ => Address::from_args(&line.to, viewing_key)?.to_string(),
    };
    Ok(Order {
        action,
        asset: token.id,
        amount,
        to,
    })
}

async fn pay_single(
    mut payer: Payer,
    order: Order,
    retry: RetryPolicy<'_>,
) -> Result<Outcome, PoolError> {
    let row = retry
        .id
        .map(|id| row_for_id(&payer, id, &order))
        .transpose()?;
    let item = OrderItem {
        order,
        row,
        label: String::new(),
        allow_duplicate: retry.id.is_some(),
    };
    let mut reports = Vec::new();
    execute_orders(
        &mut payer,
        std::slice::from_ref(&item),
        retry.confirm,
        &mut reports,
    )
    .await?;
    let report = reports
        .pop()
        .ok_or_else(|| PoolError::Internal("an order produced no report".to_owned()))?;
    if let Some(index) = payer.ledger().find_repeated(&item.order, item.row.as_ref()) {
        // `told` marks the payment as reported to the user.
        payer.ledger_mut().payments[index].told = true;
    }
    Ok(payment_outcome(payer, report))
}

/// Builds the outcome of a payment command. The flags that mark payments as reported are saved when
/// the outcome is acknowledged, and never after a dry run.
fn payment_outcome(payer: Payer, report: Report) -> Outcome {
    Outcome::for_payment(report, (!payer.fee.dry_run).then_some(payer.wallet))
}

pub async fn batch(
    args: &BatchArgs,
    exact: bool,
    retry: RetryPolicy<'_>,
    home: &Path,
) -> Result<Outcome, PoolError> {
    let lines = batch::read(&args.file)?;
    let mut payer = open_payer_for_spends(&args.spend, &lines, exact, home).await?;
    let name = args
        .file
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned();
    let items = parse_batch(&payer, &lines, &name, args.again)?;
    let is_in_batch = |row: &Option<BatchRow>| row.as_ref().is_some_and(|row| row.batch == name);
    if args.again {
        // Detaching the reported payments from their batch lines makes those lines count as new.
        payer
            .ledger_mut()
            .payments
            .iter_mut()
            .filter(|payment| payment.told && is_in_batch(&payment.row))
            .for_each(|payment| payment.row = None);
    }
    let ledger = payer.ledger();
    let reported_count = items
        .iter()
        .filter_map(|item| ledger.find_repeated(&item.order, item.row.as_ref()))
        .filter(|index| ledger.payments[*index].told)
        .count();
    if (1..items.len()).contains(&reported_count) {
        return Err(PoolError::Input(format!(
            "{reported_count} of the {} payments were made in a finished batch named {name}: use \
             --again to pay all of them again, or move the remaining ones to a file with a \
             different name",
            items.len()
        )));
    }
    let mut reports = Vec::new();
    if let Err(error) = execute_orders(&mut payer, &items, retry.confirm, &mut reports).await {
        return Err(match reports.len() {
            0 => error,
            paid_count => error.with_status(format!(
                "The first {paid_count} of {} payments were made; repeat the command to continue \
                 with the rest",
                items.len()
            )),
        });
    }
    let ledger = payer.ledger_mut();
    for index in 0..ledger.payments.len() {
        let payment = &ledger.payments[index];
        let is_confirmed = is_in_batch(&payment.row)
            && matches!(ledger.payment_state(payment), PaymentState::Confirmed(..));
        ledger.payments[index].told |= is_confirmed;
    }
    let sent = reports.iter().any(|report| report.json["sent"] == true);
    let mut text: Vec<String> = items
        .iter()
        .zip(&reports)
        .map(|(item, report)| format!("{}{}", item.label, report.text))
        .collect();
    if reported_count > 0 && !sent {
        text.push("this batch has already been paid: use --again to pay it again".to_owned());
    }
    lines
        .iter()
        .zip(&mut reports)
        .for_each(|(line, report)| report.json["line"] = json!(line.number));
    let payments: Vec<Value> = reports.into_iter().map(|report| report.json).collect();
    Ok(payment_outcome(
        payer,
        Report {
            text: text.join("\n"),
            json: json!({ "sent": sent, "payments": payments }),
        },
    ))
}

fn parse_batch(
    payer: &Payer,
    lines: &[Line],
    name: &str,
    again: bool,
) -> Result<Vec<OrderItem>, PoolError> {
    let mut items = Vec::<OrderItem>::new();
    let mut errors = Vec::new();
    for line in lines {
        let label = format!("line {}: ", line.number);
        match parse_order(payer, line) {
            Ok(order) => {
                let identical_lines = items.iter().filter(|item| item.order == order).count();
                items.push(OrderItem {
                    order,
                    row: Some(BatchRow {
                        batch: name.to_owned(),
                        // `twin` tells identical lines of one batch apart.
                        twin: identical_lines,
                    }),
                    label,
                    allow_duplicate: again,
                });
            }
            Err(error) => errors.push(format!("\n  {label}{error}")),
        }
    }
    if errors.is_empty() {
        return Ok(items);
    }
    let listed = errors[..errors.len().min(MAX_LISTED_ERRORS)].concat();
    Err(PoolError::Input(format!(
        "nothing was sent, because {} of {name} cannot be paid:{listed}",
        pluralise(errors.len(), "line")
    )))
}

/// Checks all orders, then pays them in sequence. Appends a report for each completed order, so
/// that the caller can see the progress after an error. A dry run reports every order.
async fn execute_orders(
    payer: &mut Payer,
    items: &[OrderItem],
    confirm: Option<Confirm>,
    reports: &mut Vec<Report>,
) -> Result<(), PoolError> {
    let with_line_number =
        |item: &OrderItem, error: PoolError, suffix: &str| match item.label.strip_suffix(": ") {
            Some(line) => error.with_status(format!("The error is on {line}{suffix}")),
            None => error,
        };
    let ledger = payer.ledger();
    let resumed_indices: Vec<usize> = items
        .iter()
        .filter_map(|item| ledger.find_repeated(&item.order, item.row.as_ref()))
        .collect();
    let others = ledger.payments.iter().enumerate().filter(|(index, other)| {
        !resumed_indices.contains(index) && other.order.action != Action::Merge
    });
    for (_, other) in
        others.filter(|(_, other)| ledger.payment_state(other) == PaymentState::Pending)
    {
        note(&format!(
            "another {} to {} was interrupted and may still be executed: see `pool scan`",
            other.order.action.noun(),
            other.order.to
        ));
    }
    let mut forecaster = Forecaster::new(payer, resumed_indices);
    let mut forecasts = Vec::new();
    for item in items {
        forecasts.push(
            forecaster
                .add(&item.order, item.row.as_ref())
                .await
                .map_err(|error| with_line_number(item, error, "; nothing was sent"))?,
        );
    }
    check_duplicates(payer, items, &mut forecasts, confirm)?;
    for (item, forecast) in items.iter().zip(&forecasts) {
        let mut report = forecast_report(payer, &item.order, forecast)?;
        if payer.fee.dry_run && forecast.transactions > 0 {
            report.text += "; nothing was sent";
            forecast
                .warnings
                .iter()
                .for_each(|warning| report.text += &format!("\n  warning: {warning}"));
            reports.push(report);
            continue;
        }
        if forecast.transactions > 0 {
            note(&format!("{}{}", item.label, report.text));
            forecast
                .warnings
                .iter()
                .for_each(|warning| note(&format!("warning: {warning}")));
        }
        let receipt = payer
            .pay(&item.order, item.row.as_ref(), forecast.transactions)
            .await
            .map_err(|error| with_line_number(item, error, ""))?;
        reports.push(receipt_report(payer, &item.order, report.json, &receipt)?);
    }
    Ok(())
}

/// Refuses payments that are identical to recent ones before anything is sent, unless the user confirms
/// them at a terminal. Adds a warning to each.
fn check_duplicates(
    payer: &Payer,
    items: &[OrderItem],
    forecasts: &mut [Forecast],
    confirm: Option<Confirm>,
) -> Result<(), PoolError> {
    let mut duplicates = Vec::new();
    for (item, forecast) in items
        .iter()
        .zip(forecasts)
        .filter(|(item, _)| !item.allow_duplicate)
    {
        if let Some(warning) = recent_duplicate(payer, &item.order, item.row.as_ref()) {
            duplicates.push(format!("{}{warning}", item.label));
            forecast.warnings.push(warning);
        }
    }
    let question = format!("{}\nPay again?", duplicates.join("\n"));
    if duplicates.is_empty() || payer.fee.dry_run || confirm.is_some_and(|ask| ask(&question)) {
        return Ok(());
    }
    // Without `--id`, only the lines of a batch have rows.
    let remedy = if items.iter().any(|item| item.row.is_some()) {
        "add --again"
    } else {
        "give it an --id of its own"
    };
    Err(PoolError::Input(format!(
        "nothing was sent, because an equal payment was made recently: `pool scan --json` lists \
         it. To pay once more, {remedy}"
    )))
}

/// Describes what an order will pay and cost, before it is sent.
fn forecast_report(payer: &Payer, order: &Order, forecast: &Forecast) -> Result<Report, PoolError> {
    let token = payer.token(order.asset)?;
    let mut text = format!(
        "{} of {} of token {:#x} to {}",
        order.action.noun(),
        token.format_long(forecast.amount),
        token.address,
        order.to
    );
    let mut json = json!({
        "action": order.action, "asset": token.json(), "amount": token.amount_json(forecast.amount), "to": order.to,
        // All transactions but the last are merges, which each combine two notes into one.
        "fee": token.amount_json(forecast.fee), "merges": forecast.transactions.saturating_sub(1), "warnings": forecast.warnings, "sent": false,
    });
    if forecast.transactions > 1 {
        text += &format!(
            ", after {} of notes",
            pluralise(forecast.transactions - 1, "merge")
        );
    }
    if forecast.fee > 0 {
        text += &format!(", for a fee of {}", token.format_long(forecast.fee));
    }
    if payer.fee.dry_run && !forecast.estimates.is_empty() {
        let (fee, max_cost) =
            forecast
                .estimates
                .iter()
                .fold((0, 0), |(fee, max_cost), estimate| {
                    (
                        estimate.fee.saturating_add(fee),
                        estimate.worst.saturating_add(max_cost),
                    )
                });
        text += &format!(
            ", for about {} STRK of gas, at most {}",
            strk_rounded_up(fee),
            strk_rounded_up(max_cost)
        );
        (json["transactions"], json["fee_strk"], json["worst_strk"]) = (
            json!(forecast.estimates),
            json!(strk(fee)),
            json!(strk(max_cost)),
        );
    }
    Ok(Report { text, json })
}

/// Describes a confirmed payment, extending the JSON of its forecast.
fn receipt_report(
    payer: &Payer,
    order: &Order,
    mut json: Value,
    receipt: &PaymentReceipt,
) -> Result<Report, PoolError> {
    let token = payer.token(order.asset)?;
    let hash = receipt.location.transaction;
    let block = receipt.location.block;
    // A relayed transaction gets no block explorer link, because visiting it would tell the
    // explorer who made the payment.
    let (location, transaction_json) = match &receipt.landed {
        Some(landed) => describe_transaction(&payer.pool.chain, landed),
        None => (
            format!("transaction {hash:#x} in block {block}"),
            json!({ "hash": hash, "block": block }),
        ),
    };
    json["sent"] = json!(receipt.sent);
    json["transaction"] = transaction_json;
    json["amount"] = token.amount_json(receipt.attempt.amount);
    json["fee"] = token.amount_json(receipt.fees);
    let status_text = if receipt.sent {
        "was made"
    } else {
        "was made in an earlier run, and nothing was sent now"
    };
    let mut text = format!(
        "the {} of {} to {} {status_text}: {location}",
        order.action.noun(),
        token.format_short(receipt.attempt.amount),
        order.to
    );
    if let Some(deposit) = payer
        .ledger()
        .deposits
        .iter()
        .find(|deposit| deposit.commitment == receipt.attempt.commitment)
    {
        (json["deposit"], json["waiting"]) = (json!(deposit.id), json!(deposit.settled.is_none()));
        if deposit.settled.is_none() {
            text += &format!(
                "\ndeposit {0} is waiting for the screener; `pool reclaim {0}` refunds it",
                deposit.id
            );
        }
    }
    if order.action != Action::Withdraw {
        json["opening"] = json!(receipt.attempt.opening);
    }
    if order.action == Action::Transfer {
        text += &format!(
            "\nnote opening, for `pool check`: {}",
            receipt.attempt.opening
        );
    }
    Ok(Report { text, json })
}
