//! Parses, validates and hashes outside execution messages (SNIP-9, version 2), with which a
//! paymaster submits and pays for an account's calls. A message that a paymaster offers for signing
//! is checked against the request.
//!
//! The hash (SNIP-12, revision 1) is computed locally from the validated felts, in the same way as
//! the account contract does, and never from types or hashes that the paymaster sends. So the
//! account signs exactly what was validated.

use crate::ChainError;
use crate::transaction::Call;
use obelysk_chain::calls::CARRIER_FELTS;
use serde_json::{Value, json};
use starknet_rust_core::types::Felt;
use starknet_rust_core::utils::{
    cairo_short_string_to_felt, get_selector_from_name, starknet_keccak,
};
use starknet_rust_crypto::poseidon_hash_many;

// The SNIP-12 type definitions, domain name and message prefix that the account contract hashes.
const DOMAIN_TYPE: &str = r#""StarknetDomain"("name":"shortstring","version":"shortstring","chainId":"shortstring","revision":"shortstring")"#;
const OUTSIDE_TYPE: &str = r#""OutsideExecution"("Caller":"ContractAddress","Nonce":"felt","Execute After":"u128","Execute Before":"u128","Calls":"Call*")"#;
const CALL_TYPE: &str =
    r#""Call"("To":"ContractAddress","Selector":"selector","Calldata":"felt*")"#;
const DOMAIN_NAME: &str = "Account.execute_from_outside";
const MESSAGE_PREFIX: &str = "StarkNet Message";
/// Number of felts that the paymaster's transaction adds around the calls.
pub const OVERHEAD: usize = CARRIER_FELTS;

/// The validity period of a message. Both ends are exclusive, and are block timestamps in seconds
/// since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Window {
    /// The message is valid only after this time.
    pub after: u64,
    /// The message is valid only before this time.
    pub before: u64,
}

/// An outside execution message that has been validated against the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OutsideExecution {
    /// The address that may submit the message.
    pub caller: Felt,
    /// Nonce that ensures that the message is executed at most once.
    pub nonce: Felt,
    /// Validity period.
    pub window: Window,
    /// Fee that the account pays to the caller, in fri.
    pub fee: u128,
    calls: Vec<Call>,
}

/// The requirements that an offered message must meet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExpectedMessage<'a> {
    /// Chain ID.
    pub chain: Felt,
    /// The exact calls, in order.
    pub calls: &'a [Call],
    /// Maximum fee in fri that one extra call at the end may transfer to the caller.
    pub max_fee: u128,
    /// Address of the token in which the fee is paid.
    pub token: Felt,
    /// Latest allowed expiry time.
    pub before: u64,
}

impl OutsideExecution {
    /// Parses the typed data from a paymaster and validates it against `requested`.
    ///
    /// # Errors
    /// Returns `Paymaster` with the first mismatch. The message must then not be signed.
    pub fn read(
        typed_data_json: &Value,
        requested: &ExpectedMessage<'_>,
    ) -> Result<Self, ChainError> {
        let rejection_error = |reason: &str| ChainError::Paymaster(reason.to_owned());
        let domain = &typed_data_json["domain"];
        let name = cairo_short_string_to_felt(DOMAIN_NAME)
            .map_err(|_| rejection_error("the domain has no name"))?;
        let expected = [
            ("name", name),
            ("version", Felt::TWO),
            ("chainId", requested.chain),
            ("revision", Felt::ONE),
        ];
        if let Some((field, _)) = expected
            .iter()
            .find(|(field, value)| parse_number_or_short_string(&domain[*field]) != Some(*value))
        {
            return Err(rejection_error(&format!(
                "its message has the wrong {field} in its domain: check that the paymaster serves \
                 the same network"
            )));
        }
        if typed_data_json["primaryType"] != "OutsideExecution"
            || !has_expected_types(&typed_data_json["types"])
        {
            return Err(rejection_error(
                "its message does not use the types of SNIP-9, version 2, so its hash would differ",
            ));
        }
        let message = &typed_data_json["message"];
        let felt_field = |field: &str| {
            parse_number(&message[field])
                .ok_or_else(|| rejection_error(&format!("{field} in its message is not a number")))
        };
        let timestamp_field = |field: &str| {
            u64::try_from(felt_field(field)?)
                .map_err(|_| rejection_error(&format!("{field} in its message is not a timestamp")))
        };
        let caller = felt_field("Caller")?;
        let nonce = felt_field("Nonce")?;
        let window = Window {
            after: timestamp_field("Execute After")?,
            before: timestamp_field("Execute Before")?,
        };
        if window.before > requested.before {
            return Err(rejection_error(
                "its message would stay valid for longer than requested",
            ));
        }
        let calls = message["Calls"]
            .as_array()
            .ok_or_else(|| rejection_error("its message has no calls"))?;
        let calls: Vec<Call> = calls
            .iter()
            .map(parse_call)
            .collect::<Option<_>>()
            .ok_or_else(|| rejection_error("one of its calls does not read as a valid call"))?;
        let Some(extra_calls) = calls.strip_prefix(requested.calls) else {
            return Err(rejection_error("it changed the calls"));
        };
        let fee = match extra_calls {
            [] => 0,
            [transfer] => fee_amount(transfer, caller, requested.token).ok_or_else(|| {
                rejection_error(
                    "it added a call that makes no fee payment in STRK to the paymaster",
                )
            })?,
            _ => return Err(rejection_error("it added calls")),
        };
        if fee > requested.max_fee {
            let (fee, limit) = (crate::fee::strk(fee), crate::fee::strk(requested.max_fee));
            return Err(rejection_error(&format!(
                "it asks for {fee} STRK, but only {limit} remain of --max-fee: raise the limit, \
                 or use another paymaster"
            )));
        }
        Ok(Self {
            caller,
            nonce,
            window,
            fee,
            calls,
        })
    }

    /// Returns the SNIP-12 hash that the account signs.
    pub fn hash(&self, chain: Felt, account: Felt) -> Felt {
        let type_hash = |text: &str| starknet_keccak(text.as_bytes());
        let short_string = |text: &str| Felt::from_bytes_be_slice(text.as_bytes());
        let domain = poseidon_hash_many(&[
            type_hash(DOMAIN_TYPE),
            short_string(DOMAIN_NAME),
            Felt::TWO,
            chain,
            Felt::ONE,
        ]);
        let hash_call = |call: &Call| {
            poseidon_hash_many(&[
                type_hash(CALL_TYPE),
                call.to,
                call.selector,
                poseidon_hash_many(&call.data),
            ])
        };
        let calls: Vec<Felt> = self.calls.iter().map(hash_call).collect();
        let Window { after, before } = self.window;
        let message = poseidon_hash_many(&[
            type_hash(&format!("{OUTSIDE_TYPE}{CALL_TYPE}")),
            self.caller,
            self.nonce,
            after.into(),
            before.into(),
            poseidon_hash_many(&calls),
        ]);
        poseidon_hash_many(&[short_string(MESSAGE_PREFIX), domain, account, message])
    }
}

/// Encodes calls in the JSON format that paymasters expect.
pub(crate) fn calls_json(calls: &[Call]) -> Value {
    calls
        .iter()
        .map(|call| json!({ "to": call.to, "selector": call.selector, "calldata": call.data }))
        .collect()
}

/// Returns the amount if the call is a fee payment, that is, a transfer of `token` to `caller`.
fn fee_amount(call: &Call, caller: Felt, token: Felt) -> Option<u128> {
    let transfer = get_selector_from_name("transfer").ok()?;
    match call.data[..] {
        [to, low, high]
            if (call.to, call.selector, to, high) == (token, transfer, caller, Felt::ZERO) =>
        {
            low.try_into().ok()
        }
        _ => None,
    }
}

/// Returns whether the member names and types match those that the account contract hashes. The
/// domain is checked by its values instead.
fn has_expected_types(types: &Value) -> bool {
    let encode_type = |name: &str| -> Option<String> {
        let encode_member = |member: &Value| {
            Some(format!(
                r#""{}":"{}""#,
                member["name"].as_str()?,
                member["type"].as_str()?
            ))
        };
        let members: Vec<String> = types[name]
            .as_array()?
            .iter()
            .map(encode_member)
            .collect::<Option<_>>()?;
        Some(format!(r#""{name}"({})"#, members.join(",")))
    };
    encode_type("OutsideExecution").as_deref() == Some(OUTSIDE_TYPE)
        && encode_type("Call").as_deref() == Some(CALL_TYPE)
}

fn parse_call(value: &Value) -> Option<Call> {
    let data = value["Calldata"]
        .as_array()?
        .iter()
        .map(parse_number)
        .collect::<Option<_>>()?;
    Some(Call {
        to: parse_number(&value["To"])?,
        selector: parse_number(&value["Selector"])?,
        data,
    })
}

/// Parses a number as paymasters write it: a hexadecimal string with `0x`, a decimal string or a
/// JSON number. A selector given by name is rejected.
fn parse_number(value: &Value) -> Option<Felt> {
    match value {
        Value::String(text) => crate::number::parse(text),
        Value::Number(number) => number.as_u64().map(Felt::from),
        _ => None,
    }
}

/// Parses a number or a Cairo short string.
fn parse_number_or_short_string(value: &Value) -> Option<Felt> {
    parse_number(value).or_else(|| cairo_short_string_to_felt(value.as_str()?).ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use starknet_rust_core::types::TypedData;

    const TOKEN: Felt = Felt::from_hex_unchecked("0x5704");
    const CHAIN: &str = "SN_SEPOLIA";

    fn typed_data(calls: &[(&str, &str, Vec<u64>)]) -> Value {
        let field = |name: &str, kind: &str| json!({ "name": name, "type": kind });
        let call = |(to, selector, data): &(&str, &str, Vec<u64>)| json!({ "To": to, "Selector": selector, "Calldata": data.iter().map(|d| format!("{d:#x}")).collect::<Vec<_>>() });
        json!({
            "types": {
                "StarknetDomain": [field("name", "shortstring"), field("version", "shortstring"), field("chainId", "shortstring"),
                    field("revision", "shortstring")],
                "OutsideExecution": [field("Caller", "ContractAddress"), field("Nonce", "felt"), field("Execute After", "u128"),
                    field("Execute Before", "u128"), field("Calls", "Call*")],
                "Call": [field("To", "ContractAddress"), field("Selector", "selector"), field("Calldata", "felt*")],
            },
            "primaryType": "OutsideExecution",
            "domain": { "name": DOMAIN_NAME, "version": "2", "chainId": CHAIN, "revision": "1" },
            "message": { "Caller": "0xca11e4", "Nonce": "0x7", "Execute After": "0x1", "Execute Before": "0x64",
                "Calls": calls.iter().map(call).collect::<Vec<_>>() },
        })
    }

    fn selector(name: &str) -> String {
        format!("{:#x}", get_selector_from_name(name).expect("ASCII"))
    }

    fn read(typed_data_json: &Value, max_fee: u128) -> Result<OutsideExecution, ChainError> {
        let calls = [
            Call::new(Felt::from(5), "open", vec![Felt::from(3), Felt::from(4)]).expect("ASCII"),
        ];
        let chain = cairo_short_string_to_felt(CHAIN).expect("short");
        OutsideExecution::read(
            typed_data_json,
            &ExpectedMessage {
                chain,
                calls: &calls,
                max_fee,
                token: TOKEN,
                before: 100,
            },
        )
    }

    /// The SDK expects the selector as a name, whereas the account contract and this module expect
    /// it as a number.
    #[test]
    fn hash_matches_the_sdk() {
        let chain = cairo_short_string_to_felt(CHAIN).expect("short");
        let account = Felt::from(0xacc);
        let ours = read(&typed_data(&[("0x5", &selector("open"), vec![3, 4])]), 0)
            .expect("as wanted")
            .hash(chain, account);
        let mut named = typed_data(&[("0x5", "open", vec![3, 4])]);
        named["domain"]["version"] = json!(2);
        named["domain"]["revision"] = json!(1);
        let data: TypedData = serde_json::from_value(named).expect("typed data");
        assert_eq!(ours, data.message_hash(account).expect("a hash"));
    }

    #[test]
    fn messages_that_differ_from_the_request_are_rejected() {
        let open = selector("open");
        let transfer = selector("transfer");
        let requested = ("0x5", open.as_str(), vec![3, 4]);
        let fee = |to: u64, amount: u64| ("0x5704", transfer.as_str(), vec![to, amount, 0]);
        let valid_message = typed_data(&[requested.clone(), fee(0xca_11e4, 9)]);
        assert_eq!(read(&valid_message, 9).expect("within the bound").fee, 9);
        let changed = |path: &str, value: Value| {
            let mut typed_data_json = valid_message.clone();
            *typed_data_json.pointer_mut(path).expect("there") = value;
            typed_data_json
        };
        let invalid_messages = [
            (valid_message.clone(), "asks for"),
            (typed_data(&[requested.clone(), fee(0xbad, 1)]), "no fee"),
            (
                typed_data(&[requested.clone(), ("0x5704", &open, vec![0xca_11e4, 1, 0])]),
                "no fee",
            ),
            (
                typed_data(&[requested.clone(), fee(0xca_11e4, 1), fee(0xca_11e4, 1)]),
                "added calls",
            ),
            (
                typed_data(&[fee(0xca_11e4, 1), requested.clone()]),
                "changed the calls",
            ),
            (
                typed_data(&[("0x5", &open, vec![3, 5])]),
                "changed the calls",
            ),
            (
                typed_data(&[("0x6", &open, vec![3, 4])]),
                "changed the calls",
            ),
            (
                typed_data(&[("0x5", &transfer, vec![3, 4])]),
                "changed the calls",
            ),
            (typed_data(&[("0x5", "open", vec![3, 4])]), "does not read"),
            (typed_data(&[]), "changed the calls"),
            (changed("/domain/chainId", json!("SN_MAIN")), "chainId"),
            (changed("/domain/version", json!("1")), "version"),
            (changed("/primaryType", json!("Call")), "types"),
            (changed("/types/Call/1/type", json!("felt")), "types"),
            (
                changed("/types/OutsideExecution/0/name", json!("caller")),
                "types",
            ),
            (changed("/message/Execute Before", json!("0x65")), "longer"),
            (json!({}), "domain"),
            (json!(null), "domain"),
        ];
        for (typed_data_json, reason) in invalid_messages {
            let error = read(&typed_data_json, 8).expect_err(reason).to_string();
            assert!(error.contains(reason), "{reason}: {error}");
        }
    }
}
