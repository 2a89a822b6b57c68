//! Tests the chips of a layer of Llama 3 8B, with their real monomials but at most 128 rows. That
//! is the real size of the int16 norms' chip, which has almost ten thousand monomials.

use crate::devices::{cache_folder, host};
use crate::proof::{Terms, check_final_rounds, random_columns, random_plan};
use crate::rng::Rng;
use obelysk_cuda::estimate::GpuSpec;
use obelysk_cuda::{CudaBackend, Device};
use obelysk_model::random_model::{RandomModel, Shape};
use obelysk_model::{WeightSource as _, preset};
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::circuit::{self, PublicInput, Sequence, exp_tables};
use obelysk_shard::kernels::proof::ProofKernels as _;
use obelysk_test_gpu::estimate::Tracer;
use std::collections::{BTreeMap, BTreeSet};

/// log2 of the number of rows to which columns and chips are cut.
const ROWS_LOG: usize = 7;
/// The most PTX instructions that any warp may execute in a stage of a short chip. A monomial takes
/// up to 700 of them.
const MAX_WARP_INSTRUCTIONS: u64 = 10_000;

/// Returns the circuit of a layer, with its columns cut.
fn layer_circuit(tokens: u32) -> Circuit {
    let shape = Shape {
        layers: 1,
        vocab: 64,
        ..Shape::from(&preset::named("llama3-8b").unwrap())
    };
    let input = PublicInput {
        ids: vec![0; tokens as usize + 1],
        sequences: vec![Sequence::greedy(tokens, 1)],
        output: Vec::new(),
    };
    let model = RandomModel::int16(&shape, 1);
    let mut circuit = circuit::build(model.descriptor(), &exp_tables(), &input, 1).unwrap();
    let logs = circuit
        .columns
        .iter_mut()
        .map(|column| &mut column.log_size);
    for log in logs.chain(circuit.sums.iter_mut().map(|sum| &mut sum.log_size)) {
        *log = ROWS_LOG.min(*log);
    }
    circuit
}

/// Returns the chips by log2 of their real number of rows. As in the final sumcheck, a chip has the
/// monomials of degree above one that share this number.
fn chips(circuit: &Circuit, rng: &mut Rng) -> BTreeMap<usize, Terms> {
    let constraints = circuit.constraints.iter().map(|c| (&c.expr, c.log_size));
    let lookups = circuit.lookups.iter();
    let inputs = lookups.flat_map(|l| l.inputs.iter().map(move |e| (e, l.log_size)));
    let mut monomials = BTreeSet::new();
    for (expr, log) in constraints.chain(inputs) {
        let products = expr.terms().filter(|term| term.factors.len() > 1);
        monomials.extend(products.map(|term| (log, term.factors)));
    }
    let mut chips = BTreeMap::<usize, Terms>::new();
    for (log, factors) in monomials {
        chips
            .entry(log)
            .or_default()
            .push((rng.felt(), factors.to_vec()));
    }
    chips
}

/// Compares all rounds of the layer's chips with the reference backend.
pub fn llama_chips<D: Device>(backend: &CudaBackend<D>) {
    let mut rng = Rng::new(31);
    let circuit = layer_circuit(1024);
    let columns = random_columns(backend, &circuit, &mut rng);
    let chips = chips(&circuit, &mut rng).into_iter();
    let cut = chips.map(|(log, terms)| (log.min(ROWS_LOG), terms));
    let plan = random_plan(&circuit, cut, &mut rng);
    check_final_rounds(backend, &circuit, &plan, &columns, &mut rng);
}

#[test]
fn no_thread_walks_through_all_monomials_of_a_short_chip() {
    let Some(_) = host() else { return };
    let tracer = Tracer::new(GpuSpec::named("h100").unwrap(), cache_folder()).unwrap();
    let backend = CudaBackend::new(tracer);
    let mut rng = Rng::new(32);
    let circuit = layer_circuit(1024);
    let (_, columns) = random_columns(&backend, &circuit, &mut rng);
    let chip = chips(&circuit, &mut rng).remove_entry(&ROWS_LOG).unwrap();
    assert!(chip.1.len() > 9000);
    let plan = random_plan(&circuit, [chip], &mut rng);
    backend.device().set_recording(true);
    let mut rounds = backend.final_rounds(&circuit, &plan, &columns);
    let r = rng.felts(ROWS_LOG);
    (0..=ROWS_LOG).for_each(|j| drop(rounds.sums(&r[..j])));
    let kernels = backend.device().take_estimate().kernels;
    assert!(
        kernels
            .iter()
            .any(|kernel| kernel.kernel == "gram_tables_ext")
    );
    for kernel in kernels {
        assert!(kernel.longest_warp <= MAX_WARP_INSTRUCTIONS, "{kernel:?}");
    }
}
