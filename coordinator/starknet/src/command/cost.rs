//! Implements `chain cost`, which estimates the cost of publishing the contracts and of submitting
//! a proof, without needing an account or a proof. It signs nothing, and contacts a node only if a
//! network is given.

use super::{CostArgs, NodeArgs, Report};
use crate::ChainError;
use crate::chain::Chain;
use crate::fee::{
    Bid, Bound, Bounds, MAX_L2_GAS, MIN_L2_PRICE, STEPS_GAS_PERCENT, strk, strk_rounded_up,
};
use crate::forecast::{Forecast, Parts};
use crate::release::{COMPRESSED_CONTRACTS, CONTRACTS, Contract, DEPLOY_GAS, with_libraries};
use crate::submit::compressed;
use obelysk_chain::Shape;
use obelysk_chain::calls::MAX_CALL;
use obelysk_gates::compressed::Statement;
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::verifier::registered::Registered;
use serde_json::{Value, json};
use std::fmt::Write as _;

/// The gas for which a submission's balance is planned, in percent of the forecast. `submit` enforces
/// the balance on the node's simulation, which can exceed the forecast.
const PLANNED_GAS_PERCENT: u64 = 110;

pub(super) async fn cost(
    args: &CostArgs,
    model: Option<&Registered>,
) -> Result<Report, ChainError> {
    let compressed = model.filter(|model| compressed::is_compressible(model));
    let compressed = compressed.map(|model| compressed_gas(args, model));
    let compressed_gas = compressed.as_ref().and_then(|it| it.as_ref().ok()).copied();
    let forecast = match model.map(|model| Forecast::new(model, &input_shape(args, model))) {
        // A compressed proof may be longer than a whole one, so its limit is the one to name.
        Some(Err(_)) if compressed.is_some() => compressed.transpose().map(|_| None)?,
        forecast => forecast.transpose()?,
    };
    let chain = match args.network.clone() {
        Some(network) => Some(
            NodeArgs {
                rpc: args.rpc.clone(),
                network,
                secrets: None,
            }
            .connect()
            .await?,
        ),
        None => None,
    };
    let (price, price_source) = match (args.gas_price, &chain) {
        (Some(price), _) => (price.into(), "as given".to_owned()),
        (None, Some(chain)) => (
            chain.l2_gas_price().await?,
            format!("on {} through {}", chain.network(), chain.node()),
        ),
        (None, None) => (
            MIN_L2_PRICE,
            "the minimum on public networks; pass --network for the current price".to_owned(),
        ),
    };
    let mut report = Report {
        text: format!("L2 gas: {price} fri, {price_source}"),
        json: json!({ "l2_gas_price": price.to_string() }),
    };
    if let Some(gas) = compressed_gas {
        let publishing = publishing_cost(chain.as_ref(), COMPRESSED_CONTRACTS, price).await?;
        add_compressed_cost(&mut report, publishing, gas, price);
    }
    let (line, publish) = publishing_cost(chain.as_ref(), &CONTRACTS, price).await?;
    report.json["publish"] = publish;
    if compressed_gas.is_some() && forecast.is_some() {
        report.text += "\nfor comparison, with the model registered --for starknet, whose proofs are sent whole:";
    }
    if compressed_gas.is_none() || forecast.is_some() {
        let _ = write!(report.text, "\nto publish (once per network): {line}");
    }
    if let Some(forecast) = &forecast {
        add_submission_cost(&mut report, forecast, price);
    }
    if let Some((chain, address)) = chain.as_ref().zip(args.account) {
        let balance = chain.balance(address).await?;
        let _ = write!(
            report.text,
            "\nthe account has {} STRK",
            strk_rounded_up(balance)
        );
        report.json["account"] = json!({ "address": address, "strk": strk(balance) });
        if chain.is_charged_by_steps(address).await? {
            let _ = write!(
                report.text,
                "\n{}",
                super::account::CHARGED_BY_STEPS_WARNING
            );
        }
    }
    Ok(report)
}

fn input_shape(args: &CostArgs, model: &Registered) -> Shape {
    match model.descriptor {
        Descriptor::Encoder(_) => Shape::Text(args.prompt_tokens as usize),
        _ => Shape::Sequences(vec![Sequence::greedy(args.prompt_tokens, args.max_tokens)]),
    }
}

/// Returns the gas of submitting the input in a compressed proof.
fn compressed_gas(args: &CostArgs, model: &Registered) -> Result<u64, ChainError> {
    let completion = model.descriptor.generates().then_some(args.max_tokens);
    let statement = Statement::of_lengths(model, args.prompt_tokens, completion, None);
    let statement = statement.map_err(|error| ChainError::Input(error.to_string()))?;
    compressed::estimate_gas(statement.header())
}

fn add_compressed_cost(
    report: &mut Report,
    (publishing, publish): (String, Value),
    gas: u64,
    price: u128,
) {
    let (line, mut submit) = submission_cost(gas, 100, price);
    let (line_by_steps, by_steps) = submission_cost(gas, STEPS_GAS_PERCENT, price);
    report.text = format!(
        "{}\nto publish with --compressed (once per network): {publishing}\nto submit a compressed proof, in 3 transactions: {line}\n  from an account that is charged by Cairo steps, at most: {line_by_steps}",
        report.text
    );
    submit["charged_by_steps"] = by_steps;
    report.json["compressed"] = json!({ "publish": publish, "submit": submit });
}

/// Describes the cost of publishing those of some contracts that the network lacks, or all of them if
/// `chain` is `None`.
async fn publishing_cost(
    chain: Option<&Chain>,
    contracts: &[Contract],
    price: u128,
) -> Result<(String, Value), ChainError> {
    let mut gas = 0;
    for contract in with_libraries(contracts) {
        // Only a `shared` contract, whose single instance serves all users, is deployed.
        let deploy_gas = if contract.shared { DEPLOY_GAS } else { 0 };
        gas += match (chain, contract.deployment()) {
            (Some(chain), Some(deployment))
                if chain.class_hash_at(deployment.address()).await?.is_some() =>
            {
                0
            }
            (Some(chain), _) if chain.is_declared(contract.class).await? => deploy_gas,
            _ => contract.declare_gas + deploy_gas,
        };
    }
    let (line, details) = describe_cost(gas, gas, price);
    Ok(match gas {
        0 => (
            "nothing, the contracts are already published".to_owned(),
            details,
        ),
        _ => (line, details),
    })
}

/// Describes the cost of a submission that uses this percentage of its forecast.
fn submission_cost(forecast_gas: u64, percent: u64, price: u128) -> (String, Value) {
    let gas = forecast_gas * percent / 100;
    describe_cost(gas, gas * PLANNED_GAS_PERCENT / 100, price)
}

/// Describes the fee for the expected L2 gas and the worst-case fee for the planned gas, as text and
/// as JSON.
fn describe_cost(gas: u64, planned_gas: u64, price: u128) -> (String, Value) {
    let usage = |amount| Bounds {
        l2_gas: Bound { amount, price },
        ..Bounds::default()
    };
    let bid = Bid::default();
    let fee = bid.cost(&usage(gas));
    let worst_case_fee = bid.cost(&bid.add_margins(&usage(planned_gas), u64::MAX));
    let line = format!(
        "about {:.1} G of L2 gas, {} STRK; needs a balance of {}",
        gas as f64 / 1e9,
        strk_rounded_up(fee),
        strk_rounded_up(worst_case_fee)
    );
    (
        line,
        json!({ "l2_gas": gas, "fee_strk": strk(fee), "worst_strk": strk(worst_case_fee) }),
    )
}

fn add_submission_cost(report: &mut Report, forecast: &Forecast, price: u128) {
    let cost_at = |percent: u64| submission_cost(forecast.l2_gas(), percent, price);
    let (line, mut details) = cost_at(100);
    let transactions = forecast.transactions();
    let felts = forecast.felts();
    let oversized = forecast.oversized();
    // These are felts of calldata: the segments' circuits (`programs`), their sumchecks and lookups
    // (`claims`), the opened symbols (`leaves`) and their Merkle paths.
    let Parts {
        programs,
        claims,
        leaves,
        paths,
    } = forecast.parts;
    let other_felts = felts - programs - claims - leaves - paths;
    let _ = write!(
        report.text,
        "\nto submit a proof of mode 2: {line}\n  {transactions} transactions, {felts} felts: \
         {programs} of programs, {claims} of claims, {leaves} of leaves, {paths} of paths, \
         {other_felts} others"
    );
    let (line, details_by_steps) = cost_at(STEPS_GAS_PERCENT);
    let _ = write!(
        report.text,
        "\n  from an account that is charged by Cairo steps, as most are, at most: {line}"
    );
    details["charged_by_steps"] = details_by_steps;
    let carried_transactions = forecast.transactions_for_any_account();
    if carried_transactions != transactions {
        let _ = write!(
            report.text,
            "\n  {carried_transactions} transactions through a paymaster, or from an account that \
             is charged by Cairo steps"
        );
    }
    if let Some((label, largest)) = oversized.iter().max_by_key(|(_, felts)| felts) {
        let _ = write!(
            report.text,
            "\n  it cannot be sent: `{label}` needs {largest} felts, but a call can have at most \
             {MAX_CALL}; the oversized calls ({}) are counted as if they could be split",
            oversized.len()
        );
    }
    let over_gas_limit = forecast.call_over_gas_limit();
    if let Some((label, gas)) = over_gas_limit {
        let [gas, limit] = [gas, MAX_L2_GAS].map(|gas| gas as f64 / 1e9);
        let _ = write!(
            report.text,
            "\n  it cannot be sent: `{label}` needs about {gas:.2} G of L2 gas, but the limit per \
             transaction is {limit}"
        );
    }
    details["transactions"] = json!(transactions);
    details["transactions_for_any_account"] = json!(carried_transactions);
    details["felts"] = json!(felts);
    details["parts"] = json!(forecast.parts);
    details["fits"] = json!(oversized.is_empty() && over_gas_limit.is_none());
    details["calls"] = forecast
        .calls
        .iter()
        .zip(forecast.call_gas())
        .map(|((label, felts), gas)| json!({ "label": label, "felts": felts, "l2_gas": gas }))
        .collect();
    report.json["submit"] = details;
}
