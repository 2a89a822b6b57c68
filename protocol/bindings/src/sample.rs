//! Draws the turns of a recorder's sample, and states what it has shown. The recorder holds the state.

use crate::exchange::unusable;
use crate::json::message_object;
use crate::{respond, slice_from_raw};
use obelysk_response::receipt::VerifiedReceipt;
use obelysk_response::sample::{Chance, History, Sampler, Share, Tally, Work};
use obelysk_response::verify::{Description, Evidence, Exchange, Mismatch, ResponseError};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The field `sample` of a call that verifies a response.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Draw {
    share: String,
    /// The `state` of the last draw's result. It is no stored format.
    state: Option<String>,
    /// New secret random bits.
    random: u32,
}

#[derive(Serialize, Deserialize)]
struct State {
    sampler: Sampler,
    history: History,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StatementCall {
    share: String,
    tally: Tally,
}

impl Draw {
    /// Draws a turn, given the verdict on its receipt.
    pub(crate) fn run(
        &self,
        exchange: &Exchange,
        evidence: &Evidence<'_>,
        receipt: Result<VerifiedReceipt, ResponseError>,
    ) -> Result<Value, ResponseError> {
        let needs_proof = json!({ "sampled": { "chance": Chance::CERTAIN, "needs_proof": true } });
        let receipt = match receipt {
            // Without the model, a receipt has some warnings that the proof would not give.
            Err(ResponseError::Rejected(Mismatch::Warnings(_))) => return Ok(needs_proof),
            receipt => receipt?,
        };
        let answers: Vec<_> = receipt.choices.iter().map(|it| &it.message).collect();
        let (size, can_continue) = match exchange.describe(evidence, &answers)? {
            Description::Downloads(downloads) => return Ok(json!({ "downloads": downloads })),
            Description::Turn {
                size,
                can_continue,
                may_be_cut_early: false,
            } => (size, can_continue),
            Description::Turn { .. } | Description::Encoder => return Ok(needs_proof),
        };
        let mut state = self.state()?;
        let work = Work::of_turn(&size, can_continue.then_some(&mut state.history));
        let chance = state.sampler.next_chance(work);
        let is_drawn = chance.draws(self.random);
        if is_drawn && can_continue {
            for prompt in &size.prompts {
                state.history.add_demand(prompt, size.answer_tokens);
            }
        }
        let prompt_tokens: Vec<usize> = (size.prompts.iter())
            .flat_map(|prompt| std::iter::repeat_n(prompt.len(), size.choices_per_prompt))
            .collect();
        let state = serde_json::to_string(&state).map_err(unusable)?;
        Ok(json!({ "sampled": {
            "chance": chance, "needs_proof": false, "is_drawn": is_drawn,
            "receipt": receipt, "prompt_tokens": prompt_tokens, "state": state,
        } }))
    }

    fn state(&self) -> Result<State, ResponseError> {
        match &self.state {
            Some(state) => serde_json::from_str(state).map_err(unusable),
            None => Ok(State {
                sampler: Sampler::new(self.share.parse().map_err(unusable)?),
                history: History::default(),
            }),
        }
    }
}

/// States what a sample has shown.
///
/// `call` is a JSON object with the sample's `share`, and its `tally`: the number of answers for each
/// of their `chances`, and how many were `demanded` and `proved`. The result has the `statement`, the
/// number of `answers` and the `detectable` number of false ones, or an `unusable` message.
///
/// # Safety
/// The pointer must be valid for reads of its length, and the bytes must not be modified during the
/// call.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn obelysk_sample_statement(call: *const u8, call_len: usize) -> *mut u8 {
    // SAFETY: the caller guarantees that the pointer is valid for its length.
    let call = unsafe { slice_from_raw(call, call_len) };
    respond(|| statement(call).unwrap_or_else(|error| message_object("unusable", &error)))
}

fn statement(call: &[u8]) -> Result<String, ResponseError> {
    let StatementCall { share, tally } = serde_json::from_slice(call).map_err(unusable)?;
    share.parse::<Share>().map_err(unusable)?;
    let (answers, detectable) = (tally.answers(), tally.detectable());
    let statement = tally.to_string();
    Ok(json!({ "statement": statement, "answers": answers, "detectable": detectable }).to_string())
}
