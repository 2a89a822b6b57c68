//! Implements `chain publish`, which declares and deploys this release's contracts and can add them
//! to an address list. A contract is listed only after the node has confirmed it.

use super::report::{describe_transaction, dry_run_report};
use super::{PublishArgs, Report};
use crate::ChainError;
use crate::fee::strk_rounded_up;
use crate::receipt::write_atomically;
use crate::release::{
    ANSWERS_CONTRACTS, COMPRESSED_CONTRACTS, CONTRACTS, Contract, Publication, VERIFIER,
    with_libraries,
};
use serde_json::{Value, json};
use std::fmt::Write as _;
use std::path::Path;

pub(super) async fn publish(args: &PublishArgs, home: &Path) -> Result<Report, ChainError> {
    let contracts: &[Contract] = if args.answers {
        ANSWERS_CONTRACTS
    } else if args.compressed {
        COMPRESSED_CONTRACTS
    } else {
        &CONTRACTS
    };
    // Validate the address list before paying for anything.
    let list = args
        .addresses
        .as_deref()
        .map(|path| updated_address_list(path, &args.pay.node.network, contracts))
        .transpose()?;
    let account = args.pay.load()?;
    let chain = args.pay.node.connect().await?;
    let plan = Publication::plan(&chain, &account, contracts, &args.artifacts).await?;
    let mut details: Value = with_libraries(contracts)
        .map(|contract| (contract.name, address_list_entry(contract)))
        .collect();
    if args.pay.fee.dry_run {
        return Ok(dry_run_report(
            "this release",
            "published",
            details,
            plan.estimates(),
        ));
    }
    let sent = plan
        .send(&chain, &account, args.pay.fee.options(), home)
        .await?;
    let mut text = format!("this release is published on {}", chain.network());
    if sent.is_empty() {
        text += " already; nothing was sent";
    }
    let mut transactions = Vec::new();
    for (label, landed) in &sent {
        let (line, mut entry_json) = describe_transaction(&chain, landed);
        let _ = write!(text, "\n  {label}: {line}");
        entry_json["label"] = json!(label);
        transactions.push(entry_json);
    }
    let paid = sent
        .iter()
        .map(|(_, landed)| landed.fee)
        .fold(0, u128::saturating_add);
    let _ = write!(text, "\n  total {} STRK", strk_rounded_up(paid));
    for contract in with_libraries(contracts) {
        let _ = match contract.deployment().map(|deployment| deployment.address()) {
            Some(address) => {
                let page = chain
                    .network()
                    .contract_page(address)
                    .map(|page| format!("\n{page}"));
                write!(
                    text,
                    "\n{} {address:#x}{}",
                    contract.name,
                    page.unwrap_or_default()
                )
            }
            None => write!(text, "\n{} class {:#x}", contract.name, contract.class),
        };
    }
    if let Some((path, list)) = args.addresses.as_deref().zip(list) {
        write_atomically(path, &format!("{list:#}"))?;
    }
    details["sent"] = json!(!sent.is_empty());
    details["transactions"] = json!(transactions);
    Ok(Report {
        text,
        json: details,
    })
}

fn address_list_entry(contract: &Contract) -> Value {
    match contract.deployment() {
        Some(deployment) => json!({ "address": deployment.address(), "class": contract.class }),
        None => json!({ "class": contract.class }),
    }
}

/// Reads the address list at `path` and returns it with these contracts added for
/// `network`. Does not write the file.
fn updated_address_list(
    path: &Path,
    network: &str,
    contracts: &[Contract],
) -> Result<Value, ChainError> {
    let not_public = || {
        ChainError::Input(
            "the address list only covers mainnet and sepolia: remove --addresses".to_owned(),
        )
    };
    let network = network
        .parse::<crate::chain::Network>()?
        .public_name()
        .ok_or_else(not_public)?;
    let invalid = |reason: &dyn std::fmt::Display| {
        ChainError::Input(format!(
            "{} is not a list of contract addresses ({reason}): pass \
             deploy/starknet/addresses.json",
            path.display()
        ))
    };
    let mut list: Value = serde_json::from_slice(&std::fs::read(path).map_err(|e| invalid(&e))?)
        .map_err(|e| invalid(&e))?;
    for contract in contracts.iter().filter(|contract| contract.shared) {
        let pointer = match *contract == VERIFIER {
            true => format!("/{network}"),
            false => {
                // A stored list may have no section for this contract.
                if list[network].is_array() && list[contract.name].is_null() {
                    list[contract.name] = json!({ "mainnet": [], "sepolia": [] });
                }
                format!("/{}/{network}", contract.name)
            }
        };
        let entries = list
            .pointer_mut(&pointer)
            .and_then(Value::as_array_mut)
            .ok_or_else(|| invalid(&format!("it has no {pointer}")))?;
        let new_entry = address_list_entry(contract);
        if entries
            .iter()
            .all(|other| other["address"] != new_entry["address"])
        {
            entries.push(new_entry);
        }
    }
    Ok(list)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::release::{ANSWERS, CONTRACTS, RECORDS};

    #[test]
    fn an_earlier_list_gets_a_section_only_for_a_contract_that_is_published() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("addresses.json");
        write_atomically(&path, r#"{"sepolia": [], "compressed": {"sepolia": []}}"#).unwrap();
        let update = |contracts| updated_address_list(&path, "sepolia", contracts);
        assert_eq!(update(COMPRESSED_CONTRACTS).unwrap().get("answers"), None);
        assert_eq!(
            update(ANSWERS_CONTRACTS).unwrap()["answers"],
            json!({ "mainnet": [], "sepolia": [address_list_entry(&ANSWERS)] })
        );
        for other_file in ["{}", "[]"] {
            write_atomically(&path, other_file).unwrap();
            assert!(update(ANSWERS_CONTRACTS).is_err());
        }
    }

    #[test]
    fn contracts_are_listed_once_and_only_for_public_networks() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("addresses.json");
        write_atomically(
            &path,
            r#"{"mainnet": [], "sepolia": [{"address": "0x1"}], "records": {"sepolia": []}}"#,
        )
        .unwrap();
        let list = updated_address_list(&path, "testnet", &CONTRACTS).unwrap();
        assert_eq!(
            list["sepolia"],
            json!([{ "address": "0x1" }, address_list_entry(&VERIFIER)])
        );
        assert_eq!(
            (&list["records"]["sepolia"], &list["mainnet"]),
            (&json!([address_list_entry(&RECORDS)]), &json!([]))
        );
        write_atomically(&path, &list.to_string()).unwrap();
        assert_eq!(
            updated_address_list(&path, "sepolia", &CONTRACTS).unwrap(),
            list
        );
        assert!(
            updated_address_list(&path, "devnet", &CONTRACTS).is_err()
                && updated_address_list(&path, "mainnet", &CONTRACTS).is_err()
        );
    }
}
