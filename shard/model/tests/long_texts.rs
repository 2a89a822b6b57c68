//! Tests the estimates for long prompts, and for runs of steps with continued proofs.

use obelysk_model::import::ModelConfig;
use obelysk_model::preset::{self, Preset};
use obelysk_model::validate::internal::{
    Caches, Operation, ProofSize, Run, RunError, Step, StepEstimate, preset_config_for,
};
use obelysk_model::validate::{self, Costs, DEFAULT_RATE, ResourceEstimate, default_outline};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::{Sequence, segment_count};
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::groups::Groups;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};

/// No witness is computed twice with this much memory, and only the protocol limits a link.
const AMPLE: Caches = Caches {
    has_products: true,
    codeword_share: 0.0,
    memory_bytes: 1 << 50,
};

fn named(name: &str) -> Preset {
    preset::named(name).unwrap()
}

/// Returns the outline of one layer of a preset.
fn outline(preset: &Preset, context: usize) -> Descriptor {
    default_outline(&ModelConfig::Decoder(preset_config_for(preset, context))).unwrap()
}

/// Returns a registration of one layer and a small vocabulary, in groups of these sizes.
fn registration(name: &str, context: usize, groups: &[usize]) -> Registered {
    let preset = Preset {
        vocab: 1024,
        ..named(name)
    };
    let descriptor = outline(&preset, context);
    let model = Registered {
        roots: vec![Some(Digest::default()); segment_count(&descriptor)],
        segment_digests: Vec::new(),
        tables: None,
        security: SecurityParams::standard(descriptor.blowup_log()),
        manifest: Digest::default(),
        epoch: None,
        descriptor,
    };
    let groups = Groups::from_sizes(groups.iter().copied()).unwrap();
    model.with_blank_groups(&groups).unwrap()
}

fn step(prompt: u32, answer: u32, inherited_tokens: usize) -> Step {
    Step {
        sequence: Sequence::greedy(prompt, answer),
        inherited_tokens,
    }
}

fn estimate_step(model: &Registered, step: Step, caches: Caches) -> StepEstimate {
    let run = Run::new(step, 1, 0).unwrap();
    run.estimate(model, caches).unwrap().remove(0)
}

#[test]
fn a_blank_input_has_the_checked_rows_or_the_most_that_a_proof_allows() {
    let descriptor = outline(&named("smollm2"), 16_384);
    for (size, prompt, completion) in [
        (ProofSize::with_prompt(64, 0), 1, 64),
        (ProofSize::with_prompt(64, 33), 33, 32),
        (ProofSize::with_prompt(64, 1000), 64, 1),
        (ProofSize::with_prompt(16_384, 16_284), 16_284, 101),
        (ProofSize::with_prompt(16_384, 10), 12_289, 4096),
        (ProofSize::largest(16_384), 12_289, 4096),
    ] {
        let input = size.blank_input(&descriptor);
        assert_eq!(input.sequences, [Sequence::greedy(prompt, completion)]);
        assert_eq!(ProofSize::of(&input), size);
    }
    // GPT-2's context takes several sequences.
    let size = ProofSize::new(3000, 100);
    let input = size.blank_input(&outline(&named("gpt2"), 3000));
    assert_eq!((input.sequences.len(), input.checked().len()), (3, 100));
}

#[test]
fn the_head_of_a_long_prompt_is_sized_by_the_answer() {
    let llama = named("llama3-8b");
    let cells_per_logit = |estimate: ResourceEstimate, rows: u64| {
        assert_eq!(estimate.tokens, 16_384);
        // The head also reads the hidden state of every token, with two cells for a channel.
        let cells = estimate.segments.last().unwrap().values - 2 * 16_384 * llama.width;
        cells as f64 / (rows * llama.vocab) as f64
    };
    let size = ProofSize::with_prompt(16_384, 16_284);
    let prompted = validate::preset_for_size(&llama, size, DEFAULT_RATE);
    assert!(prompted.passed(), "{:?}", prompted.checks);
    // Nodes ask in this way if they do not know the answer's length.
    let unknown = ResourceEstimate::estimate(&outline(&llama, 16_384), 32, 16_384, DEFAULT_RATE);
    for (estimate, padded_rows) in [(prompted.needs.unwrap(), 128), (unknown.unwrap(), 4096)] {
        let cells = cells_per_logit(estimate, padded_rows);
        assert!((2.0..2.5).contains(&cells), "{padded_rows} rows: {cells}");
    }
}

#[test]
fn a_prompt_is_priced_as_prefill() {
    let smollm2 = named("smollm2");
    let seconds = |tokens, prompt_tokens| {
        let size = ProofSize::with_prompt(tokens, prompt_tokens);
        let estimate = validate::preset_for_size(&smollm2, size, DEFAULT_RATE).needs;
        let config = validate::preset_config(&smollm2);
        let costs = Costs::for_shape_and_size(&config, &estimate.unwrap(), size);
        costs.generate.unwrap().core_seconds
    };
    let loading = seconds(1, 1);
    let speedup = (seconds(64, 1) - loading) / (seconds(64, 64) - loading);
    // `bench generate` measured 541 tokens a second in prefill, and 160 in decoding.
    assert!(
        (0.8..1.25).contains(&(speedup * 160.0 / 541.0)),
        "{speedup}"
    );
}

#[test]
fn continued_proofs_compute_each_score_once_however_they_are_cut() {
    let model = registration("smollm2", 2000, &[2, 1]);
    let run = Run::new(step(1000, 20, 0), 4, 150).unwrap();
    let scores = |tokens: usize| (9 * tokens * (tokens + 1) / 2) as f64;
    // Too little memory cuts the first prompt, and also makes a prover repeat witnesses.
    for (memory_bytes, is_cut) in [(1 << 50, false), (1 << 30, true)] {
        let caches = Caches {
            memory_bytes,
            ..AMPLE
        };
        let steps = run.estimate(&model, caches).unwrap();
        assert_eq!(steps[0].links > 1, is_cut);
        let tokens: Vec<_> = steps.iter().map(|it| it.step.tokens()).collect();
        assert_eq!(tokens, [1019, 1169, 1319, 1469]);
        let continued = steps.iter().map(|it| it.continued.count(Operation::Score));
        assert_eq!(continued.sum::<f64>(), scores(1469));
        let whole_history = steps[3].whole_history.as_ref().unwrap();
        assert_eq!(whole_history.count(Operation::Score), scores(1469));
    }
}

#[test]
fn a_late_step_pays_for_its_new_tokens_and_for_both_states() {
    let model = registration("llama3-8b", 12_288, &[2, 1]);
    let late = step(12_189, 100, 12_032);
    let caches = Caches {
        codeword_share: 1.0,
        ..AMPLE
    };
    let estimate = estimate_step(&model, late, caches);
    assert_eq!(estimate.links, 1);
    let count = |operation| estimate.continued.count(operation);
    // Each of 32 heads has one cell for a score of 256 rows with 12,288 inherited and 160 own keys,
    // padding included. A token has 149,000 more, and 25 pages are copied.
    let state_cells = 12_288.0 * 2048.0;
    let cells = 32.0 * 256.0 * 12_448.0 + 256.0 * 149_000.0 + state_cells * 25.0 / 24.0;
    let ratio = count(Operation::Cell) / cells;
    assert!((0.97..1.05).contains(&ratio), "{ratio}");
    let whole_history = estimate.whole_history.as_ref().unwrap();
    assert!(whole_history.count(Operation::Cell) > 25.0 * cells);

    // Only the weights have cached codewords.
    assert_eq!(count(Operation::EncodedWeight), state_cells);
    let weights = ResourceEstimate::estimate(&model.descriptor, 1, 1, DEFAULT_RATE).unwrap();
    let opened = count(Operation::Weight) - weights.parameters as f64;
    // The histogram of the scores takes one row.
    let row_cells = f64::from(1u32 << model.descriptor.row_log());
    assert_eq!(opened, 2.0 * state_cells + row_cells);
    let decoder = model.descriptor.int16().unwrap();
    assert_eq!(late.state_bytes(decoder), 12_288 * 4096);
}

#[test]
fn impossible_runs_are_refused() {
    let first = step(8000, 100, 0);
    let (inherited, prompt) = (8000, 8000);
    let refused = Run::new(step(8000, 100, inherited), 1, 0);
    assert_eq!(refused, Err(RunError::Inherited { inherited, prompt }));
    let short = RunError::ShortStep {
        step: 99,
        answer: 100,
    };
    assert_eq!(Run::new(first, 2, 99), Err(short));
    assert_eq!(Run::new(first, 2, 8285).unwrap().last().tokens(), 16_384);
    assert_eq!(Run::new(first, 2, 24_670), Err(RunError::TooLong(32_769)));
    assert!(Run::new(first, usize::MAX, usize::MAX).is_err());

    let run = Run::new(step(1000, 10, 0), 2, 100).unwrap();
    for (model, reason) in [
        (registration("smollm2", 2000, &[3]), "layer groups"),
        (registration("gpt2", 2000, &[2, 1]), "up to 1024"),
    ] {
        let error = run.estimate(&model, AMPLE).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
}
