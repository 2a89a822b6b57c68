//! Talks to the `Answers` contract, and to the contracts that ask it about a model's answers
//! (`docs/reference/answers.md`).

use super::contract::Function;
use super::{CommandFuture, FeeArgs, completion_report};
use crate::chain::Chain;
use crate::origin::{self, Role};
use crate::release::ANSWERS;
use crate::rpc::RpcFuture;
use crate::sender::Sender;
use crate::submit::compressed::resolve_verifier;
use crate::{ChainError, Felt};
use obelysk_gates::compressed::KeyList;
use serde_json::json;

/// The L2 gas of `register` for each word of a list. Like the next two, it follows from the costs in the reference.
const LIST_WORD_GAS: u64 = 100_000;
/// The L2 gas of a transaction that calls `has_answer`, without its tokens.
const DELIVERY_GAS: u64 = 3_800_000;
/// The L2 gas of `has_answer` for each token.
const TOKEN_GAS: u64 = 17_000;

/// A contract's question to a model. Mirrors `protocol/cairo/answers/src/question.cairo`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Question {
    /// The address of the `Answers` contract that it asks.
    pub answers: Felt,
    /// The hash of the model's key list.
    pub model_key: Felt,
    /// The prompt's token ids.
    pub prompt: Vec<u32>,
    /// The ids that are allowed at each position of the answer. An empty list leaves a position free.
    pub choices: Vec<Vec<u32>>,
    /// The answer has this many tokens, unless an end token comes earlier.
    pub max_tokens: u32,
}

fn take_word(felts: &mut &[Felt]) -> Option<u32> {
    u32::try_from(*felts.split_off_first()?).ok()
}

/// Reads a length and that many elements. A false length fails at the end of the felts.
fn take_list<T>(felts: &mut &[Felt], take: fn(&mut &[Felt]) -> Option<T>) -> Option<Vec<T>> {
    (0..take_word(felts)?).map(|_| take(felts)).collect()
}

fn take_words(felts: &mut &[Felt]) -> Option<Vec<u32>> {
    take_list(felts, take_word)
}

fn put_words(words: &[u32]) -> Vec<Felt> {
    let elements = words.iter().copied().map(Felt::from);
    [words.len().into()].into_iter().chain(elements).collect()
}

/// Calls a function, whose whole result `take` must read.
async fn read<T>(
    chain: &Chain,
    function: Function<'_>,
    take: fn(&mut &[Felt]) -> Option<T>,
) -> Result<T, ChainError> {
    let result = function.call(chain).await?;
    let mut felts = &result[..];
    take(&mut felts)
        .filter(|_| felts.is_empty())
        .ok_or_else(|| {
            ChainError::Input(format!(
                "`{}` of contract {:#x} returns another type than in protocol/cairo/answers",
                function.name, function.contract
            ))
        })
}

impl Question {
    fn take(felts: &mut &[Felt]) -> Option<Self> {
        Some(Self {
            answers: *felts.split_off_first()?,
            model_key: *felts.split_off_first()?,
            prompt: take_words(felts)?,
            choices: take_list(felts, take_words)?,
            max_tokens: take_word(felts)?,
        })
    }

    /// Reads a contract's open question with this id.
    ///
    /// # Errors
    /// Fails if it has none, or the node is unreachable.
    pub fn read(chain: &Chain, contract: Felt, id: Felt) -> RpcFuture<'_, Self> {
        let function = Function {
            contract,
            name: "question",
            arguments: vec![id],
        };
        Box::pin(read(chain, function, Self::take))
    }
}

/// Brings a contract the answer to its question with this id.
///
/// # Errors
/// Fails like `chain invoke`.
pub fn deliver_answer<'a>(
    sender: &'a Sender,
    fee: FeeArgs,
    contract: Felt,
    id: Felt,
    answer: &[u32],
) -> CommandFuture<'a> {
    let function = Function {
        contract,
        name: "answer",
        arguments: [vec![id], put_words(answer)].concat(),
    };
    Box::pin(async move { function.invoke(sender, fee).await })
}

/// Returns the address of the verifier on which an `Answers` contract relies.
///
/// The contract's earlier classes do not matter: all that it stores is that address, whose origin a caller can
/// check, and key lists, which [`registered_list`] hashes again.
///
/// # Errors
/// Fails if there is no such contract, its class is not this release's, or the node is unreachable.
pub fn verifier(chain: &Chain, answers: Felt) -> RpcFuture<'_, Felt> {
    let function = Function {
        contract: answers,
        name: "verifier",
        arguments: Vec::new(),
    };
    Box::pin(async move {
        match chain.class_hash_at(answers).await? {
            Some(class) if class == ANSWERS.class => {
                read(chain, function, |felts| felts.split_off_first().copied()).await
            }
            Some(class) => Err(ChainError::Input(format!(
                "contract {answers:#x} is not this release's Answers contract, so nothing was sent: its class is {class:#x}, not {:#x}",
                ANSWERS.class
            ))),
            None => Err(ChainError::Input(format!(
                "there is no contract at {answers:#x}: `obelysk chain publish --answers` deploys the Answers contract"
            ))),
        }
    })
}

/// Like [`verifier`], but also checks that the account can trust the verifier's verdicts.
///
/// # Errors
/// Fails like [`verifier`] and [`origin::check_for_account`].
pub fn trusted_verifier(sender: &Sender, answers: Felt) -> RpcFuture<'_, Felt> {
    Box::pin(async move {
        let Sender {
            chain,
            account,
            home,
        } = sender;
        let address = verifier(chain, answers).await?;
        // A submission would go to the shared verifier in place of this one, where `Answers` does not look.
        if resolve_verifier(address) != address {
            return Err(ChainError::Input(format!(
                "contract {answers:#x} relies on the verifier of whole proofs, so no answer can satisfy it, and nothing was sent"
            )));
        }
        origin::check_for_account(chain, address, Role::Verifier, account, home).await?;
        Ok(address)
    })
}

/// Estimates the L2 gas of registering a list.
#[must_use]
pub fn registration_gas(list: &KeyList) -> u64 {
    LIST_WORD_GAS * list.words().len() as u64
}

/// Estimates the L2 gas of bringing an answer, which has this many tokens with its prompt. It omits what the
/// contract then does, which cannot be simulated before the answer is verified.
#[must_use]
pub fn delivery_gas(tokens: usize) -> u64 {
    DELIVERY_GAS + TOKEN_GAS * tokens as u64
}

/// Returns a list's model key, as contracts have it.
#[must_use]
pub fn model_key(list: &KeyList) -> Felt {
    Felt::from_bytes_be(&list.model_key().to_bytes())
}

/// Returns the list of a model key, if it is registered.
///
/// # Errors
/// Fails if there is no such contract, the node is unreachable, or the list is invalid or has another key.
pub fn registered_list(chain: &Chain, answers: Felt, key: Felt) -> RpcFuture<'_, Option<KeyList>> {
    Box::pin(async move {
        let function = Function {
            contract: answers,
            name: "key_list",
            arguments: vec![key],
        };
        let words = read(chain, function, take_words).await?;
        if words.is_empty() {
            return Ok(None);
        }
        // A list's file has its magic and its format before these words.
        let mut file = b"OBKL\x01\0\0\0".to_vec();
        file.extend(words.into_iter().flat_map(u32::to_le_bytes));
        let list = KeyList::read(&file)
            .ok()
            .filter(|list| model_key(list) == key);
        list.map(Some).ok_or_else(|| {
            ChainError::Input(format!(
                "contract {answers:#x} has a list for the model key {key:#x} that is invalid, or of a later release"
            ))
        })
    })
}

/// Registers a key list, unless that is done.
///
/// # Errors
/// Fails like [`registered_list`] and `chain invoke`.
pub fn register_list<'a>(
    sender: &'a Sender,
    fee: FeeArgs,
    answers: Felt,
    list: &'a KeyList,
) -> CommandFuture<'a> {
    Box::pin(async move {
        let (chain, key) = (&sender.chain, model_key(list));
        let function = Function {
            contract: answers,
            name: "register",
            arguments: put_words(&list.words()),
        };
        let mut report = match registered_list(chain, answers, key).await? {
            Some(_) => {
                let details = json!({ "contract": answers });
                completion_report(chain, "the key list", "registered", details, None)
            }
            None => function.invoke(sender, fee).await?,
        };
        report.json["model_key"] = json!(key);
        Ok(report)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_question_with_a_false_length_or_a_wide_id_is_refused() {
        let take = |numbers: &[u64]| {
            Question::take(&mut &Vec::from_iter(numbers.iter().copied().map(Felt::from))[..])
        };
        let question = take(&[8, 9, 2, 10, 11, 2, 0, 1, 12, 3]).unwrap();
        assert_eq!(question.prompt, [10, 11]);
        assert_eq!(question.choices, [vec![], vec![12]]);
        assert_eq!(question.max_tokens, 3);
        assert_eq!(take(&[8, 9, u32::MAX.into(), 10, 0, 3]), None);
        assert_eq!(take(&[8, 9, 1, 1 << 32, 0, 3]), None);
        assert_eq!(take(&[8, 9, 1, 10, 0]), None);
    }
}
