//! Steps make the model and the report of the whole-model functions, from one segment's tensors at a time, and refuse foreign records.

use super::*;
use crate::fidelity::measure_decoder;
use crate::import::{ByteSource, import};
use crate::quantise::{QuantiseOptions, quantise_language};
use crate::tiny::{self, Family, Options};
use crate::{preset, validate};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use tempfile::TempDir;

fn checkpoint(family: Family) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    tiny::write(family, folder.path(), 1, &Options::of(family)).unwrap();
    std::fs::write(folder.path().join("calibration.txt"), "The quick brown fox jumps over the lazy dog. ".repeat(9)).unwrap();
    std::fs::write(folder.path().join("eval.txt"), "Pack my box with five dozen liquor jugs! ".repeat(10)).unwrap();
    folder
}

/// Serves a folder's files, but after the headers were read only the allowed ranges.
struct Restricted {
    folder: PathBuf,
    allowed: Mutex<Option<Vec<ByteRange>>>,
}

impl ByteSource for Restricted {
    fn read_at(&self, file: &str, offset: u64, out: &mut [u8]) -> std::io::Result<()> {
        let end = offset + out.len() as u64;
        let covers = |range: &ByteRange| range.file == file && range.bytes.start <= offset && end <= range.bytes.end;
        assert!(self.allowed.lock().unwrap().as_ref().is_none_or(|ranges| ranges.iter().any(covers)), "{file} at {offset}");
        out.copy_from_slice(&std::fs::read(self.folder.join(file))?[offset as usize..end as usize]);
        Ok(())
    }
}

/// Everything that the steps of a model make.
#[derive(Default, PartialEq)]
struct Outputs {
    streams: Vec<Vec<u8>>,
    summaries: Vec<Vec<u8>>,
    settings: Vec<Vec<u8>>,
    descriptions: Vec<Vec<u8>>,
    pieces: Vec<Vec<u8>>,
    statistics: Vec<Vec<u8>>,
    weights: Vec<SegmentWeights>,
}

fn run(folder: &Path) -> (Steps, Outputs) {
    let plan = Plan::read(folder, &QuantiseOptions::default()).unwrap();
    let source = Arc::new(Restricted { folder: folder.to_owned(), allowed: Mutex::new(None) });
    let files = std::fs::read_dir(folder).unwrap().flatten();
    let files = files.map(|file| (file.file_name().into_string().unwrap(), file.metadata().unwrap().len()));
    let files: BTreeMap<String, u64> = files.filter(|(name, _)| name.ends_with(".safetensors")).collect();
    let tensors = TensorStore::from_source(source.clone(), &files).unwrap();
    let allow = |ranges: Vec<ByteRange>| *source.allowed.lock().unwrap() = Some(ranges);
    allow(Vec::new());
    let steps = Steps::new(plan.clone(), &tensors).unwrap();
    // Both lists begin with the empty input of the embedding.
    let mut made = Outputs { streams: vec![Vec::new()], pieces: vec![Vec::new()], ..Outputs::default() };
    for segment in 0..plan.segments() - 1 {
        allow(steps.ranges(segment));
        let scanned = steps.scan(segment, &made.streams[segment]).unwrap();
        made.streams.push(scanned.stream);
        made.summaries.push(scanned.summary);
    }
    made.settings = plan.choose(&made.summaries).unwrap();
    for segment in 0..plan.segments() {
        allow(steps.ranges(segment));
        let quantised = steps.quantise(segment, &made.settings[segment], &made.streams[segment]).unwrap();
        let measured = steps.measure(segment, &quantised.description, &quantised.weights, &made.pieces[segment]).unwrap();
        made.descriptions.push(quantised.description);
        made.weights.push(quantised.weights);
        made.pieces.push(measured.streams);
        made.statistics.push(measured.statistics);
    }
    *source.allowed.lock().unwrap() = None;
    (steps, made)
}

#[test]
fn steps_make_the_whole_model_from_one_segment_at_a_time() {
    for family in [Family::Llama, Family::Phi3, Family::Qwen2, Family::Gpt2] {
        let folder = checkpoint(family);
        let (steps, made) = run(folder.path());
        let plan = steps.plan();
        let assembled = plan.assemble(&made.descriptions, &made.statistics).unwrap();
        let graph = DecoderGraph::build(&import(folder.path()).unwrap()).unwrap();
        let pieces =
            |name: &str| plan.tokenizer().pieces(&std::fs::read_to_string(folder.path().join(name)).unwrap(), 256, 16).unwrap();
        let whole = quantise_language(&graph, &pieces("calibration.txt"), &QuantiseOptions::default(), &|_, _| ()).unwrap();
        assert!(assembled.descriptor == whole.model.descriptor && made.weights == whole.model.weights.segments, "{family:?}");
        let fraction = whole.scales.last().unwrap().fraction;
        assert_eq!(
            assembled.fidelity,
            measure_decoder(&graph, &whole.model, fraction, &pieces("eval.txt")).unwrap(),
            "{family:?}"
        );
        assert_eq!(assembled.fidelity.check(), Ok(()));
        for (segment, weights) in made.weights.iter().enumerate() {
            assert_eq!(plan.segment_bytes(segment), weights.matrices.iter().map(|m| 2 * m.data.len() as u64).sum::<u64>());
        }
    }
}

/// Nodes compare records, and a registration resumes from them.
#[test]
fn records_are_the_same_with_any_number_of_threads() {
    let folder = checkpoint(Family::Llama);
    let with =
        |threads: usize| rayon::ThreadPoolBuilder::new().num_threads(threads).build().unwrap().install(|| run(folder.path()).1);
    let made = with(1);
    assert!(with(3) == made);
}

/// The record with another payload, and a checksum that holds.
fn resealed(record: &[u8], change: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut bytes = record[..record.len() - 32].to_vec();
    change(&mut bytes);
    let checksum = blake3::hash(&bytes);
    [&bytes[..], checksum.as_bytes()].concat()
}

#[test]
fn foreign_and_damaged_records_are_refused() {
    let folder = checkpoint(Family::Llama);
    let (steps, made) = run(folder.path());
    let refusal = |stream: &[u8]| steps.scan(2, stream).unwrap_err().to_string();
    let good = &made.streams[2];
    let mut flipped = good.clone();
    flipped[100] ^= 1;
    assert!(is_intact(good) && !is_intact(&flipped));
    assert!(refusal(&flipped).contains("damaged"));
    assert!(refusal(&[]).contains("missing"));
    assert!(refusal(&made.streams[1]).contains("another step or segment"));
    assert!(refusal(&made.summaries[1]).contains("another step or segment"));
    assert!(refusal(&resealed(good, |bytes| bytes[4] = 2)).contains("another release"));
    assert!(refusal(&resealed(good, |bytes| bytes[20] ^= 1)).contains("another model"));
    assert!(refusal(&resealed(good, |bytes| bytes.truncate(500))).contains("too short"));
    assert!(refusal(&resealed(good, |bytes| bytes.push(0))).contains("too long"));
    assert!(refusal(&resealed(good, |bytes| bytes[43..].fill(0xff))).contains("overflows in layer 1"));
    let head = steps.plan().segments() - 1;
    assert!(matches!(steps.scan(head, good), Err(StepError::Segment { .. })));
    assert!(matches!(steps.plan().choose(&made.summaries[..1]), Err(StepError::Record { segment: 1, .. })));
    assert!(matches!(steps.plan().assemble(&made.descriptions, &made.summaries), Err(StepError::Record { .. })));
    // Numbers that no honest step makes end in an error or in other results, never in a panic.
    for byte in [0x7f, 0xff] {
        let filled = |record: &[u8], from: usize| resealed(record, |bytes| bytes[from..].fill(byte));
        let _ = steps.quantise(1, &filled(&made.settings[1], 53), &filled(&made.streams[1], 43));
        let _ = steps.quantise(1, &made.settings[1], &filled(&made.streams[1], 43));
        for segment in [1, head] {
            let _ =
                steps.measure(segment, &made.descriptions[segment], &made.weights[segment], &filled(&made.pieces[segment], 43));
        }
    }
    assert!(steps.measure(1, &made.descriptions[1], &made.weights[0], &made.pieces[1]).is_err());
}

#[test]
fn only_large_models_are_measured_on_less_text() {
    let pieces = |name: &str| test_pieces(&validate::preset_config(&preset::named(name).unwrap()));
    assert_eq!(["gpt2", "smollm2", "smollm2-360m", "qwen2.5-0.5b"].map(pieces), [44; 4]);
    assert_eq!(["smollm2-1.7b", "llama3-8b", "llama3-70b"].map(pieces), [4; 3]);
}
