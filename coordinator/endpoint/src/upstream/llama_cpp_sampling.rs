//! Samples one token from llama.cpp under the noise that proofs cover, which the engine cannot
//! add itself.
//!
//! The sampled token is the one with the largest sum of logit and noise. The upstream lists its
//! likeliest tokens. An unlisted token is no likelier than the last listed one, so it can win only
//! if its noise is large enough. If there are such rivals, a second request has the upstream decide
//! among them, with their noise as a logit bias. The result is exact for the whole vocabulary.

use super::llama_cpp::{ROUTE, request};
use super::{Connection, UpstreamError};
use obelysk_protocol::circuit::sampling::Noise;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Number of tokens that the upstream lists. A longer list leaves fewer rivals, but takes longer
/// to write.
const LISTED_TOKENS: usize = 64;
/// A logit bias that lifts a token above every token that has none.
const WINNING_BIAS: f64 = 1000.0;

/// A response with one token.
#[derive(Deserialize)]
struct Output {
    tokens: Vec<u32>,
    tokens_evaluated: usize,
    #[serde(default)]
    completion_probabilities: Vec<Position>,
}

#[derive(Deserialize)]
struct Position {
    /// The likeliest tokens, before any bias.
    top_logprobs: Vec<Candidate>,
}

#[derive(Deserialize)]
struct Candidate {
    id: u32,
    logprob: f64,
}

/// Returns the token that follows `ids` under `noise`.
pub(super) async fn sample(
    upstream: &Connection,
    ids: &[u32],
    noise: Noise,
) -> Result<u32, UpstreamError> {
    let listed = likeliest_tokens(upstream, ids).await?;
    let model = &upstream.model;
    let mut noise_units = vec![0; model.vocab as usize];
    noise.add_to(0, &mut noise_units);
    let unit = 0.5_f64.powi(model.logit_fraction.unwrap_or_default().into());
    let noise_of = |id: u32| f64::from(noise_units[id as usize]) * unit;
    let score = |candidate: &Candidate| candidate.logprob + noise_of(candidate.id);
    // A vocabulary that is padded upstream may list ids that the model does not have.
    let known = || listed.iter().filter(|candidate| candidate.id < model.vocab);
    let best = known()
        .max_by(|a, b| score(a).total_cmp(&score(b)))
        .ok_or_else(|| UpstreamError::Malformed("it lists no log-probabilities".to_owned()))?;
    let least_logprob = known().map(|c| c.logprob).fold(f64::INFINITY, f64::min);
    let winning_noise = score(best) - least_logprob;
    let listed_ids: BTreeSet<u32> = known().map(|candidate| candidate.id).collect();
    let mut finalists: Vec<u32> = (0..model.vocab)
        .filter(|&id| noise_of(id) > winning_noise && !listed_ids.contains(&id))
        .collect();
    if finalists.is_empty() {
        return Ok(best.id);
    }
    finalists.push(best.id);
    let bias = |&id: &u32| json!([id, WINNING_BIAS + noise_of(id)]);
    let mut body = request(upstream, ids, 1);
    body["logit_bias"] = finalists.iter().map(bias).collect();
    match ask(upstream, ids, &body).await?.tokens[..] {
        [id] if finalists.contains(&id) => Ok(id),
        _ => Err(UpstreamError::Malformed(
            "it ignores `logit_bias`".to_owned(),
        )),
    }
}

async fn likeliest_tokens(
    upstream: &Connection,
    ids: &[u32],
) -> Result<Vec<Candidate>, UpstreamError> {
    let mut body = request(upstream, ids, 1);
    body["n_probs"] = json!(LISTED_TOKENS);
    body["post_sampling_probs"] = json!(false);
    // llama.cpp lists nothing if the token that it chooses ends inside a character.
    body["logit_bias"] = json!([[upstream.plain_token, WINNING_BIAS]]);
    let mut output = ask(upstream, ids, &body).await?;
    let position = output.completion_probabilities.pop();
    Ok(position.map_or_else(Vec::new, |position| position.top_logprobs))
}

async fn ask(upstream: &Connection, ids: &[u32], body: &Value) -> Result<Output, UpstreamError> {
    let output: Output = upstream.client.post(ROUTE, body).await?;
    if output.tokens_evaluated != ids.len() {
        return Err(UpstreamError::OtherPrompt {
            sent: ids.len(),
            read: output.tokens_evaluated,
        });
    }
    Ok(output)
}
