//! Streams a decoder's logits, for comparison with other libraries. Usage: `logits FOLDER`, where
//! the folder holds a stored int16 model or a float checkpoint.
//!
//! Each line of standard input is a text, as token ids separated by spaces. For every token,
//! standard output receives one little-endian f32 per id of the vocabulary.

use obelysk_model::graph::decoder::FloatDecoder;
use obelysk_model::graph::decoder_forward;
use obelysk_model::import::import_model;
use obelysk_model::infer::int16;
use obelysk_model::{StoredModel, WeightSource as _};
use obelysk_protocol::circuit::int16::ScoreCapTable;
use obelysk_protocol::circuit::{PublicInput, Sequence};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

fn main() -> Result<()> {
    let folder = PathBuf::from(std::env::args_os().nth(1).ok_or("usage: logits FOLDER")?);
    let mut texts = Vec::new();
    for line in io::stdin().lines() {
        let line = line?;
        let ids = line.split_whitespace().map(|id| Ok(id.parse()?));
        texts.push(ids.collect::<Result<Vec<u32>>>()?);
    }
    if folder.join("descriptor.bin").is_file() {
        return run_int16(&folder, &texts);
    }
    let graph = FloatDecoder::build(&import_model(&folder)?)?;
    for ids in &texts {
        write(decoder_forward::forward(&graph, ids, &mut |_, _, _, _| ())?)?;
    }
    Ok(())
}

/// Passes all texts through one segment at a time, so that each is read once.
fn run_int16(folder: &Path, texts: &[Vec<u32>]) -> Result<()> {
    let stored = StoredModel::open(folder, 0)?;
    let model = stored.descriptor().int16().ok_or("not an int16 decoder")?;
    let mut weights = stored.segment(0)?;
    let mut streams = Vec::new();
    for ids in texts {
        // A row has logits only if a token follows it.
        let input = PublicInput {
            ids: [ids, &[0][..]].concat(),
            sequences: vec![Sequence::greedy(1, ids.len() as u32)],
            output: Vec::new(),
        };
        streams.push((int16::embed(model, &weights, &input)?.x, input));
    }
    for layer in 0..model.layers.len() {
        weights = stored.segment(layer + 1)?;
        for (x, input) in &mut streams {
            *x = int16::layer(model, layer, &weights, x, input)?.output_state();
        }
    }
    weights = stored.segment(model.layers.len() + 1)?;
    let fraction = model
        .head
        .fraction
        .ok_or("the logits have no scale: quantise again")?;
    let unit = 0.5f32.powi(fraction.into());
    let cap = model.logit_cap().map(ScoreCapTable::new);
    let offsets = model.logit_offsets(&model.head.bias);
    for (x, input) in &streams {
        let sums = int16::head(model, &weights, x, input)?.acc;
        let rows = sums.len() / model.head_outputs();
        for token in 0..input.tokens() {
            write((0..model.vocab as usize).map(|id| {
                let bias = offsets.get(id).unwrap_or(&0);
                let sum = sums[id * rows + token] + bias;
                cap.as_ref().map_or(sum, |cap| cap.apply(sum)) as f32 * unit
            }))?;
        }
    }
    Ok(())
}

fn write(logits: impl IntoIterator<Item = f32>) -> io::Result<()> {
    let bytes: Vec<u8> = logits.into_iter().flat_map(f32::to_le_bytes).collect();
    io::stdout().write_all(&bytes)
}
