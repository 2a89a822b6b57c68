//! Implements `chain call` and `chain invoke`, which run a function of any contract.

use super::{FeeArgs, NodeArgs, PayArgs, Report, completion_report, dry_run_report, felt};
use crate::arguments::parse_arguments;
use crate::chain::Chain;
use crate::error::join_reasons;
use crate::number::parse_hex;
use crate::rpc::code;
use crate::sender::Sender;
use crate::session::Step;
use crate::transaction::Call;
use crate::{ChainError, Felt};
use clap::Args;
use serde_json::json;
use std::fmt::Write as _;
use std::path::Path;

/// Shorter values are more likely to be numbers than text.
const MIN_TEXT_BYTES: usize = 3;

/// A contract's function with its arguments.
#[derive(Args, Clone, Debug)]
struct FunctionArgs {
    /// Address of the contract.
    #[arg(value_name = "CONTRACT", value_parser = felt)]
    contract: Felt,
    /// Name of the function. `chain status --contract` lists them.
    #[arg(value_name = "FUNCTION")]
    function: String,
    /// Arguments, as felts and lists such as "[1, 2]". A list is sent as its length followed by its elements.
    #[arg(value_name = "FELT")]
    arguments: Vec<String>,
}

/// Arguments of `call`.
#[derive(Args, Clone, Debug)]
pub struct CallArgs {
    #[command(flatten)]
    target: FunctionArgs,
    #[command(flatten)]
    pub(super) node: NodeArgs,
}

/// Arguments of `invoke`.
#[derive(Args, Clone, Debug)]
pub struct InvokeArgs {
    #[command(flatten)]
    target: FunctionArgs,
    #[command(flatten)]
    pub(super) pay: PayArgs,
}

impl FunctionArgs {
    fn parse(&self) -> Result<Function<'_>, ChainError> {
        Ok(Function {
            contract: self.contract,
            name: &self.function,
            arguments: parse_arguments(&self.arguments).map_err(ChainError::Input)?,
        })
    }
}

/// A contract's function with its encoded arguments.
pub(super) struct Function<'a> {
    pub contract: Felt,
    pub name: &'a str,
    pub arguments: Vec<Felt>,
}

impl Function<'_> {
    fn to_call(&self) -> Result<Call, ChainError> {
        Call::new(self.contract, self.name, self.arguments.clone())
    }

    /// Returns the function's result, without a transaction.
    pub async fn call(&self, chain: &Chain) -> Result<Vec<Felt>, ChainError> {
        match chain.call(&self.to_call()?).await {
            Ok(result) => Ok(result),
            Err(error) => Err(self.explain(chain, error).await),
        }
    }

    /// Runs the function in a transaction, or in a dry run only estimates that.
    pub async fn invoke(&self, sender: &Sender, fee: FeeArgs) -> Result<Report, ChainError> {
        let step = Step::new(self.name.to_owned(), vec![self.to_call()?]);
        let subject = format!("`{}` of contract {:#x}", self.name, self.contract);
        let details = json!({ "contract": self.contract, "function": self.name });
        let report = if fee.dry_run {
            let estimate = sender.simulate(&step).await;
            estimate.map(|estimate| dry_run_report(&subject, "invoked", details, &[estimate]))
        } else {
            sender.send(&step, fee.options()).await.map(|landed| {
                sender.forget(&step.calls);
                completion_report(&sender.chain, &subject, "invoked", details, Some(&landed))
            })
        };
        match report {
            Ok(report) => Ok(report),
            Err(error) => Err(self.explain(&sender.chain, error).await),
        }
    }

    /// Replaces a failure by a clearer one if the contract or the function does not exist. The ABI is
    /// not checked in advance, because a proxy has functions that its ABI does not list.
    async fn explain(&self, chain: &Chain, error: ChainError) -> ChainError {
        let error = match error {
            ChainError::Rpc {
                code: code::CONTRACT_ERROR,
                message,
                ..
            } => ChainError::Input(format!("{} fails: {}", self.name, decode_reasons(&message))),
            ChainError::Rpc { .. } | ChainError::WouldRevert { .. } => error,
            _ => return error,
        };
        let abi = chain.abi_at(self.contract).await;
        match abi.and_then(|abi| abi.require(self.name, &[])) {
            Err(cause @ (ChainError::NoContract { .. } | ChainError::NoEntryPoint { .. })) => cause,
            _ => error,
        }
    }
}

pub(super) async fn call(args: &CallArgs) -> Result<Report, ChainError> {
    let function = args.target.parse()?;
    let result = function.call(&args.node.connect().await?).await?;
    let text = match result.is_empty() {
        true => format!("`{}` returns nothing", function.name),
        false => Vec::from_iter(result.iter().map(describe_felt)).join("\n"),
    };
    Ok(Report {
        text,
        json: json!({ "result": result }),
    })
}

pub(super) async fn invoke(
    InvokeArgs { target, pay }: &InvokeArgs,
    home: &Path,
) -> Result<Report, ChainError> {
    let function = target.parse()?;
    function.invoke(&pay.sender(home).await?, pay.fee).await
}

/// Shows a felt in hexadecimal, followed by the text or the number that it probably stands for.
fn describe_felt(felt: &Felt) -> String {
    let mut line = format!("{felt:#x}");
    if let Ok(number @ 10..) = u128::try_from(*felt) {
        let _ = write!(line, " = {number}");
    }
    if let Some(text) = short_string(felt) {
        let _ = write!(line, " = '{text}'");
    }
    line
}

/// Returns the text that a felt probably stands for.
fn short_string(felt: &Felt) -> Option<String> {
    let bytes = felt.to_bytes_be();
    let text = &bytes[bytes.iter().take_while(|&&byte| byte == 0).count()..];
    let is_text =
        text.len() >= MIN_TEXT_BYTES && text.iter().all(|byte| (b' '..=b'~').contains(byte));
    is_text.then(|| text.escape_ascii().to_string())
}

/// Returns the reasons of a failed call as text, if the node has quoted them only as felts.
fn decode_reasons(message: &str) -> String {
    let quoted = message.split('"').filter_map(parse_hex);
    let reasons = Vec::from_iter(quoted.filter_map(|felt| short_string(&felt)));
    match reasons.is_empty() {
        true => message.to_owned(),
        false => join_reasons(&reasons),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_result_is_also_shown_as_a_number_and_as_printable_text() {
        let of_bytes = |bytes: &[u8]| describe_felt(&Felt::from_bytes_be_slice(bytes));
        assert_eq!(of_bytes(&[]), "0x0");
        assert_eq!(of_bytes(b"A"), "0x41 = 65");
        assert_eq!(of_bytes(b"yes"), "0x796573 = 7955827 = 'yes'");
        assert_eq!(of_bytes(b"\x1b[m"), "0x1b5b6d = 1792877");
        assert_eq!(describe_felt(&Felt::MAX), format!("{:#x}", Felt::MAX));
    }
}
