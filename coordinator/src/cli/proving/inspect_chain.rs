//! Implements `obelysk inspect` for a continued proof and for a checkpoint. It needs no model, and
//! verifies nothing.

use super::decoding::DecodingReport;
use super::hidden_text;
use super::inspect::{open_model, print_heading, suite_name};
use super::texts::{sampling_params, sequence_lengths};
use crate::cli::args::InspectArgs;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, format_size, hex, plural};
use obelysk_protocol::circuit::{Sequence, lists};
use obelysk_protocol::verifier::Checkpoint;
use obelysk_runtime::proving::links::{self, ClaimedLink};
use serde_json::{Value, json};

/// Describes the links of a continued proof.
pub(crate) fn print_chain(
    out: &Out,
    home: &Home,
    args: &InspectArgs,
    bytes: &[u8],
) -> Result<(), Failure> {
    let links = links::read(bytes)
        .map_err(|error| Failure::input(format!("{}: {error}", args.proof.display())))?;
    let first = &links[0].header;
    let last = &links[links.len() - 1].header;
    let header = &last.header;
    let model = open_model(home, args, &header.model_id, bytes)?;
    let is_hybrid = (model.as_ref()).is_some_and(|it| it.registered.descriptor.is_hybrid());
    let ids = [last.prefix.ids(), &header.ids].concat();
    let prompt = last.prefix.answer_start();
    let sampling = header.sequences[0].sampling;
    let sequences = [Sequence {
        sampling,
        ..Sequence::greedy(prompt as u32, ids.len().saturating_sub(prompt) as u32)
    }];
    // All links of an answer have one decoding, but only some may have masks.
    let is_masked = (links.iter()).any(|link| lists::has_masks(&link.header.header.input()));
    let last_lists = lists::decode(&header.input())?.pop().unwrap_or_default();
    let decoding = DecodingReport::new(&last_lists.decoding(None), is_masked);
    let parent = first.parent.map(|id| hex(&id));
    let inherited = first.prefix.ids().len();
    let checkpoint = hex(last.claimed_checkpoint(is_hybrid).id());
    // A hybrid's checkpoint has another id, and only the model shows that it is one.
    let hybrid_checkpoint = (model.is_none()).then(|| hex(last.claimed_checkpoint(true).id()));
    let lengths = sequence_lengths(&sequences);
    out.json(&json!({
        "version": header.version, "suite": header.suite, "mode": header.mode, "key": null,
        "model_id": hex(&header.model_id), "ids": ids, "sequences": lengths,
        "sampling": sampling_params(&sequences), "decoding": [decoding.to_json()],
        "parent": parent, "inherited_tokens": inherited, "checkpoint": checkpoint,
        "hybrid_checkpoint": hybrid_checkpoint,
        "links": links.iter().map(link_json).collect::<Vec<_>>(),
        "proof_bytes": bytes.len(), "verified": false,
    }));
    print_heading(out, args, bytes);
    out.field("model id", hex(&header.model_id));
    out.field(
        "format",
        format_args!("continued, in {}", plural(links.len(), "link")),
    );
    out.field("hash suite", suite_name(header.suite));
    print_tokens(out, &ids);
    out.field(
        "sequences",
        format_args!("{lengths:?} (prompt, completion)"),
    );
    if let Some(sampling) = sampling {
        out.field("sampled", sampling);
    }
    decoding.print(out);
    let source = parent.map(|id| format!("{}, from checkpoint {id}", plural(inherited, "token")));
    out.field("inherited", source.as_deref().unwrap_or("nothing"));
    for (index, link) in links.iter().enumerate() {
        let text = format!(
            "{} after {}; checks {} of the answer; {}",
            plural(link.new_tokens, "new token"),
            link.header.prefix.ids().len(),
            link.checked_tokens,
            format_size(link.bytes as u64)
        );
        out.field(&format!("link {index}"), text);
    }
    out.field(
        "checkpoint",
        format_args!("{checkpoint}, if the proof is valid"),
    );
    if let Some(id) = hybrid_checkpoint {
        out.field("or", format_args!("{id}, if its model is a hybrid"));
    }
    Ok(())
}

fn link_json(link: &ClaimedLink) -> Value {
    json!({
        "inherited_tokens": link.header.prefix.ids().len(), "new_tokens": link.new_tokens,
        "checked_tokens": link.checked_tokens, "bytes": link.bytes,
    })
}

/// Describes a stored checkpoint, so that its id can be compared with a trusted one.
pub(crate) fn print_checkpoint(
    out: &Out,
    home: &Home,
    args: &InspectArgs,
    bytes: &[u8],
) -> Result<(), Failure> {
    let checkpoint = Checkpoint::read(bytes)
        .map_err(|error| Failure::input(format!("{}: {error}", args.proof.display())))?;
    open_model(home, args, checkpoint.model_id(), bytes)?;
    out.json(&json!({
        "checkpoint": hex(checkpoint.id()), "model_id": hex(checkpoint.model_id()),
        "ids": checkpoint.ids(), "slots": checkpoint.slots(), "verified": false,
    }));
    print_heading(out, args, bytes);
    out.field("model id", hex(checkpoint.model_id()));
    print_tokens(out, checkpoint.ids());
    if let Some([first, last]) = checkpoint.slots() {
        out.field("continues", format_args!("after {first} or {last} tokens"));
    }
    out.field("checkpoint", hex(checkpoint.id()));
    Ok(())
}

fn print_tokens(out: &Out, ids: &[u32]) {
    if out.verbose() {
        out.field("tokens", hidden_text::display_ids(ids));
    } else {
        out.field("tokens", ids.len());
    }
}
