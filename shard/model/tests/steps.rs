//! Tests stepwise quantisation, which reads one segment's tensors at a time. The steps must produce
//! the same model and fidelity report as whole-model quantisation, and must reject mismatched or
//! damaged records (the checksummed byte strings that they exchange).

use obelysk_model::fidelity::compare_decoder;
use obelysk_model::graph::decoder::FloatDecoder;
use obelysk_model::import::{ByteRange, ByteSource, import_model};
use obelysk_model::quantise::{QuantiseOptions, quantise_int16};
use obelysk_model::steps::*;
use obelysk_model::{SegmentWeights, preset, validate};
use obelysk_protocol::circuit::descriptor::Sections;
use obelysk_test_models::tiny::{self, Family, Options};
use std::collections::BTreeMap;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use tempfile::TempDir;

/// Writes a tiny checkpoint of `family`, with a calibration text and a test text.
fn write_checkpoint(family: Family) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    tiny::write(family, folder.path(), 1, &Options::for_family(family)).unwrap();
    std::fs::write(
        folder.path().join("calibration.txt"),
        "The quick brown fox jumps over the lazy dog. ".repeat(9),
    )
    .unwrap();
    std::fs::write(
        folder.path().join("eval.txt"),
        "Pack my box with five dozen liquor jugs! ".repeat(10),
    )
    .unwrap();
    folder
}

/// Serves a folder's files. Once the headers have been read, any read outside the allowed ranges
/// panics.
struct RestrictedSource {
    folder: PathBuf,
    allowed: Mutex<Option<Vec<ByteRange>>>,
}

impl ByteSource for RestrictedSource {
    fn read_at(&self, file: &str, offset: u64, out: &mut [u8]) -> std::io::Result<()> {
        let end = offset + out.len() as u64;
        let covers = |range: &ByteRange| {
            range.file == file && range.bytes.start <= offset && end <= range.bytes.end
        };
        assert!(
            self.allowed
                .lock()
                .unwrap()
                .as_ref()
                .is_none_or(|ranges| ranges.iter().any(covers)),
            "{file} at {offset}"
        );
        std::fs::File::open(self.folder.join(file))?.read_exact_at(out, offset)
    }
}

/// All outputs of the steps for one model.
#[derive(Default, PartialEq)]
pub struct Outputs {
    /// Residual stream of the calibration text at the input of each segment.
    streams: Vec<Vec<u8>>,
    summaries: Vec<Vec<u8>>,
    settings: Vec<Vec<u8>>,
    pub descriptions: Vec<Vec<u8>>,
    /// Residual streams of the test text at the input of each segment.
    test_streams: Vec<Vec<u8>>,
    pub statistics: Vec<Vec<u8>>,
    pub weights: Vec<SegmentWeights>,
}

/// Runs every step on the checkpoint in `folder`, letting each read only its segment's tensors.
pub fn run_steps(folder: &Path) -> (Steps, Outputs) {
    run_plan(
        folder,
        Plan::read(folder, &QuantiseOptions::default()).unwrap(),
    )
}

pub fn run_plan(folder: &Path, plan: Plan) -> (Steps, Outputs) {
    let source = Arc::new(RestrictedSource {
        folder: folder.to_owned(),
        allowed: Mutex::new(None),
    });
    let files = std::fs::read_dir(folder).unwrap().flatten();
    let files = files.map(|file| {
        (
            file.file_name().into_string().unwrap(),
            file.metadata().unwrap().len(),
        )
    });
    let files: BTreeMap<String, u64> = files
        .filter(|(name, _)| name.ends_with(".safetensors"))
        .collect();
    let tensors = plan.open_tensors(source.clone(), &files).unwrap();
    let allow = |ranges: Vec<ByteRange>| *source.allowed.lock().unwrap() = Some(ranges);
    allow(Vec::new());
    let steps = Steps::new(plan.clone(), &tensors).unwrap();
    // Both lists begin with the empty input of the embedding.
    let mut outputs = Outputs {
        streams: vec![Vec::new()],
        test_streams: vec![Vec::new()],
        ..Outputs::default()
    };
    for segment in 0..plan.segments() - 1 {
        allow(steps.ranges(segment));
        let scanned = steps.scan(segment, &outputs.streams[segment]).unwrap();
        outputs.streams.push(scanned.stream);
        outputs.summaries.push(scanned.summary);
    }
    outputs.settings = plan.choose(&outputs.summaries).unwrap();
    for segment in 0..plan.segments() {
        allow(steps.ranges(segment));
        let quantised = steps
            .quantise(
                segment,
                &outputs.settings[segment],
                &outputs.streams[segment],
            )
            .unwrap();
        let measured = steps
            .measure(
                segment,
                &quantised.description,
                &quantised.weights,
                &outputs.test_streams[segment],
            )
            .unwrap();
        outputs.descriptions.push(quantised.description);
        outputs.weights.push(quantised.weights);
        outputs.test_streams.push(measured.streams);
        outputs.statistics.push(measured.statistics);
    }
    *source.allowed.lock().unwrap() = None;
    (steps, outputs)
}

#[test]
#[ignore = "slow"]
fn stepwise_quantisation_matches_whole_model_quantisation() {
    for family in [
        Family::Llama,
        Family::Phi3,
        Family::Qwen2,
        Family::Gpt2,
        Family::Qwen3,
        Family::Gemma2,
    ] {
        let folder = write_checkpoint(family);
        let (steps, outputs) = run_steps(folder.path());
        let plan = steps.plan();
        let assembled = plan
            .assemble(&outputs.descriptions, &outputs.statistics)
            .unwrap();
        let graph = FloatDecoder::build(&import_model(folder.path()).unwrap()).unwrap();
        let encode_file = |name: &str| {
            plan.tokenizer()
                .encode_chunks(
                    &std::fs::read_to_string(folder.path().join(name)).unwrap(),
                    256,
                    16,
                )
                .unwrap()
        };
        let reference = quantise_int16(
            &graph,
            &encode_file("calibration.txt"),
            &QuantiseOptions::default(),
            &|_, _| (),
        )
        .unwrap();
        assert!(
            assembled.descriptor == reference.model.descriptor
                && outputs.weights == reference.model.weights.segments,
            "{family:?}"
        );
        let fraction_bits = reference.scales.last().unwrap().fraction;
        assert_eq!(
            assembled.fidelity,
            compare_decoder(
                &graph,
                &reference.model,
                fraction_bits,
                &encode_file("eval.txt")
            )
            .unwrap(),
            "{family:?}"
        );
        assert_eq!(assembled.fidelity.check(), Ok(()));
        for (segment, weights) in outputs.weights.iter().enumerate() {
            assert_eq!(
                plan.segment_bytes(segment),
                weights
                    .matrices
                    .iter()
                    .map(|m| 2 * m.data.len() as u64)
                    .sum::<u64>()
            );
        }
    }
}

/// The digest must be the same on every machine and in every release, as model ids depend on it.
#[test]
fn the_rotated_basis_keeps_the_function_and_is_reproducible() {
    let mixture = write_checkpoint(Family::Llama);
    let variant = tiny::Variant::Qwen3Moe;
    variant
        .write(mixture.path(), 1, &variant.options())
        .unwrap();
    let digests = [write_checkpoint(Family::Qwen2), mixture].map(|folder| {
        let original = Plan::read(folder.path(), &QuantiseOptions::default()).unwrap();
        let digest = original.clone().with_rotated_basis().unwrap().digest();
        assert_ne!(digest, original.digest());
        let (steps, outputs) = run_plan(folder.path(), original.find_by_digest(&digest).unwrap());
        let plan = steps.plan();
        let report = plan
            .assemble(&outputs.descriptions, &outputs.statistics)
            .unwrap()
            .fidelity;
        assert!(
            report.divergence < 1e-3 && report.layers.iter().all(|layer| layer.worst > 0.999),
            "{report:?}"
        );
        let matrices = &outputs.weights[1].matrices;
        let low_bytes: Vec<u8> = matrices
            .iter()
            .flat_map(|m| &m.data)
            .map(|&w| w as u8)
            .collect();
        assert_eq!(plan.segment_bytes(1), 2 * low_bytes.len() as u64);
        blake3::hash(&low_bytes).to_hex()
    });
    assert_eq!(&digests[0][..16], "62bd384bc2f8a376");
}

#[test]
fn extended_precision_passes_the_check_and_follows_every_kind_of_model() {
    let dense = [Family::Llama, Family::Gemma2, Family::Gpt2].map(write_checkpoint);
    let mixtures = [tiny::Variant::Llama4Maverick, tiny::Variant::GptOss].map(|variant| {
        let folder = write_checkpoint(Family::Llama);
        variant.write(folder.path(), 1, &variant.options()).unwrap();
        folder
    });
    for folder in dense.into_iter().chain(mixtures) {
        let standard = Plan::read(folder.path(), &QuantiseOptions::default())
            .unwrap()
            .with_sections(&Sections::default().with_one_witness())
            .unwrap();
        let digest = standard.clone().with_extended_precision().digest();
        let plan = standard.find_by_digest(&digest).unwrap();
        let (_, outputs) = run_plan(folder.path(), plan.clone());
        let assembled = plan
            .assemble(&outputs.descriptions, &outputs.statistics)
            .unwrap();
        // A near tie in a router may go to another expert.
        let limit = plan.config().experts().map_or(3e-5, |_| 0.01);
        assert!(
            assembled.fidelity.divergence < limit,
            "{:?}",
            assembled.fidelity
        );
        for layer in &assembled.descriptor.int16().unwrap().layers {
            assert_eq!(layer.features.mix_fraction > 0, layer.has_attention());
        }
        let weights = obelysk_model::weights::Weights {
            segments: outputs.weights,
        };
        obelysk_model::check::check(&assembled.descriptor, &weights).unwrap();
    }
}

#[test]
fn slices_are_quantised_one_at_a_time_in_the_rotated_basis() {
    for variant in [tiny::Variant::Llama4Maverick, tiny::Variant::GptOss] {
        let folder = write_checkpoint(Family::Llama);
        variant.write(folder.path(), 1, &variant.options()).unwrap();
        let whole = Plan::read(folder.path(), &QuantiseOptions::default()).unwrap();
        let limit = layer_weights(whole.config()) / 2;
        let plan = whole.clone().with_slice_weights(limit).unwrap();
        assert!(plan.segments() > whole.segments() && plan.digest() != whole.digest());
        let (steps, outputs) = run_plan(folder.path(), plan.with_rotated_basis().unwrap());
        let plan = steps.plan();
        let assembled = plan
            .assemble(&outputs.descriptions, &outputs.statistics)
            .unwrap();
        assert!(assembled.fidelity.divergence < 0.01, "{variant:?}");
        let model = assembled.descriptor.int16().unwrap();
        let found = whole.find_slice_weights(model).unwrap();
        let again = whole
            .with_rotated_basis()
            .unwrap()
            .with_slice_weights(found)
            .unwrap();
        assert_eq!(again.digest(), plan.digest());
        for (index, layer) in model.layers.iter().enumerate() {
            assert_eq!(layer.features.slice, plan.config().slice(index));
            let matrices = &outputs.weights[index + 1].matrices;
            let bytes: u64 = matrices.iter().map(|m| 2 * m.data.len() as u64).sum();
            assert_eq!(plan.segment_bytes(index + 1), bytes);
        }
    }
}

/// Records must be deterministic, because nodes compare them and a registration resumes from them.
#[test]
fn records_are_the_same_with_any_number_of_threads() {
    let folder = write_checkpoint(Family::Llama);
    let run_with_threads = |threads: usize| {
        rayon::ThreadPoolBuilder::new()
            .num_threads(threads)
            .build()
            .unwrap()
            .install(|| run_steps(folder.path()).1)
    };
    let outputs = run_with_threads(1);
    assert!(run_with_threads(3) == outputs);
}

/// Applies `change` to a record and recomputes its checksum.
fn modified_with_valid_checksum(record: &[u8], change: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut bytes = record[..record.len() - 32].to_vec();
    change(&mut bytes);
    let checksum = blake3::hash(&bytes);
    [&bytes[..], checksum.as_bytes()].concat()
}

#[test]
fn mismatched_and_damaged_records_are_rejected() {
    let folder = write_checkpoint(Family::Llama);
    let (steps, outputs) = run_steps(folder.path());
    let scan_error = |stream: &[u8]| steps.scan(2, stream).unwrap_err().to_string();
    let good = &outputs.streams[2];
    let mut flipped = good.clone();
    flipped[100] ^= 1;
    assert!(is_intact(good) && !is_intact(&flipped));
    assert!(scan_error(&flipped).contains("damaged"));
    assert!(scan_error(&[]).contains("missing"));
    assert!(scan_error(&outputs.streams[1]).contains("another step or segment"));
    assert!(scan_error(&outputs.summaries[1]).contains("another step or segment"));
    // In a record, byte 4 is in the version, byte 20 is in the plan digest, and the payload starts
    // at byte 43.
    assert!(
        scan_error(&modified_with_valid_checksum(good, |bytes| bytes[4] = 2))
            .contains("another release")
    );
    assert!(
        scan_error(&modified_with_valid_checksum(good, |bytes| bytes[20] ^= 1))
            .contains("another model")
    );
    assert!(
        scan_error(&modified_with_valid_checksum(good, |bytes| bytes.truncate(500)))
            .contains("too short")
    );
    assert!(
        scan_error(&modified_with_valid_checksum(good, |bytes| bytes.push(0))).contains("too long")
    );
    assert!(
        scan_error(&modified_with_valid_checksum(good, |bytes| bytes[43..].fill(0xff)))
            .contains("overflows in layer 1")
    );
    let head = steps.plan().segments() - 1;
    assert!(matches!(
        steps.scan(head, good),
        Err(StepError::Segment { .. })
    ));
    assert!(matches!(
        steps.plan().choose(&outputs.summaries[..1]),
        Err(StepError::Record { segment: 1, .. })
    ));
    assert!(matches!(
        steps
            .plan()
            .assemble(&outputs.descriptions, &outputs.summaries),
        Err(StepError::Record { .. })
    ));
    // Values that no honest step produces may cause an error or different results, but never a
    // panic.
    for byte in [0x7f, 0xff] {
        let filled = |record: &[u8], from: usize| {
            modified_with_valid_checksum(record, |bytes| bytes[from..].fill(byte))
        };
        // In a settings record, the per-token weights start at byte 53.
        let _ = steps.quantise(
            1,
            &filled(&outputs.settings[1], 53),
            &filled(&outputs.streams[1], 43),
        );
        let _ = steps.quantise(1, &outputs.settings[1], &filled(&outputs.streams[1], 43));
        for segment in [1, head] {
            let _ = steps.measure(
                segment,
                &outputs.descriptions[segment],
                &outputs.weights[segment],
                &filled(&outputs.test_streams[segment], 43),
            );
        }
    }
    assert!(
        steps
            .measure(
                1,
                &outputs.descriptions[1],
                &outputs.weights[0],
                &outputs.test_streams[1]
            )
            .is_err()
    );
}

#[test]
fn a_sample_measures_the_same_segments_but_keeps_its_results_apart() {
    let folder = write_checkpoint(Family::Llama);
    let text = "Pack my box with five dozen liquor jugs! ".repeat(32);
    std::fs::write(folder.path().join("eval.txt"), text).unwrap();
    let (steps, outputs) = run_steps(folder.path());
    let plan = steps.plan();
    let sample = plan.sample().unwrap();
    assert!(sample.test_tokens() <= 1024 && sample.sample().is_none());
    let found = plan.find_by_digest(&sample.digest()).unwrap();
    assert_eq!(found.digest(), sample.digest());
    assert_eq!(found.test_tokens(), sample.test_tokens());
    assert!(plan.find_by_digest(&[0; 32]).is_none());

    let imported = import_model(folder.path()).unwrap();
    let sample_steps = Steps::new(sample.clone(), &imported.tensors).unwrap();
    let mut streams = Vec::new();
    let mut statistics = Vec::new();
    for (segment, description) in outputs.descriptions.iter().enumerate() {
        let measured = sample_steps
            .measure(segment, description, &outputs.weights[segment], &streams)
            .unwrap();
        streams = measured.streams;
        statistics.push(measured.statistics);
    }
    let descriptions = &outputs.descriptions;
    let short = sample.assemble(descriptions, &statistics).unwrap();
    let full = plan.assemble(descriptions, &outputs.statistics).unwrap();
    assert!(short.descriptor == full.descriptor);
    assert_eq!(short.fidelity.tokens, sample.predicted_tokens());
    assert!(short.fidelity.tokens < full.fidelity.tokens);
    assert!(
        short.fidelity.passes_by_wide_margin(),
        "{:?}",
        short.fidelity
    );
    assert!(plan.assemble(descriptions, &statistics).is_err());
    assert!(sample.assemble(descriptions, &outputs.statistics).is_err());
}

#[test]
fn only_large_models_are_measured_on_less_text() {
    let test_chunk_count =
        |name: &str| test_pieces(&validate::preset_config(&preset::named(name).unwrap()));
    assert_eq!(
        ["gpt2", "smollm2", "smollm2-360m", "qwen2.5-0.5b"].map(test_chunk_count),
        [44; 4]
    );
    assert_eq!(
        ["smollm2-1.7b", "llama3-8b", "llama3-70b"].map(test_chunk_count),
        [4; 3]
    );
    let smollm2 = validate::preset_config(&preset::named("smollm2").unwrap());
    assert!(is_sampled_by_default(&smollm2));
}
