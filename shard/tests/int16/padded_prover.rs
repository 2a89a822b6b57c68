//! Builds complete zero-knowledge proofs from arbitrary columns and arbitrary random rows, which
//! supply the pads (one-time masks of sent values). The forgery tests and the leakage tests for
//! hidden texts use it.

use crate::equations::{Columns, cell, recount};
use obelysk_model::IntegerModel;
use obelysk_model::infer::int16::{Int16Trace, normalised_stream, padded_rows, run};
use obelysk_model::toy::{self, Int16Toy, int16_of};
use obelysk_protocol::PROTOCOL_VERSION;
use obelysk_protocol::circuit::descriptor::{Descriptor, Int16Model};
use obelysk_protocol::circuit::{self, Circuit, PublicInput, exp_tables};
use obelysk_protocol::field::{M31, signed};
use obelysk_protocol::masks::Key;
use obelysk_protocol::transcript::{Blake2s, HashSuite};
use obelysk_protocol::verifier::aggregate::LazyStatement;
use obelysk_protocol::verifier::boundary::segment_before;
use obelysk_protocol::verifier::groups::Groups;
use obelysk_protocol::verifier::mode::{MODE_AGGREGATED, MODE_FORKED};
use obelysk_protocol::verifier::parsed::assemble;
use obelysk_protocol::verifier::proof::{Header, Proof};
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_protocol::verifier::text::TextOpening;
use obelysk_shard::group::{GroupProver, HiddenState, ProofSeed};
use obelysk_shard::hiding::{
    HidingProver, MaskedSegment, ProofKeys, SharedKeys, commit_weights, random_rows,
};
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::local::draw_seed;
use obelysk_shard::witness::int16::{Trace, columns_without_multiplicities};
use obelysk_shard::witness::{centred, count};
use tempfile::TempDir;

/// Segment indices of the embedding and the head in a one-layer model.
pub const EMBED: usize = 0;
pub const HEAD: usize = 2;

/// Returns the model with a change applied to its descriptor.
pub fn edit_descriptor(
    mut model: IntegerModel,
    change: impl FnOnce(&mut Int16Model),
) -> IntegerModel {
    if let Descriptor::Int16(d) = &mut model.descriptor {
        change(d);
    }
    model
}

/// Builds a model with one layer, 21 tokens, and rows long enough for the pads of short texts.
/// Different seeds give different weights but the same descriptor.
pub fn model(seed: u64) -> IntegerModel {
    let model = toy::int16(&Int16Toy {
        seed,
        layers: 1,
        hidden_weights: true,
        ..Int16Toy::default()
    });
    edit_descriptor(model, |d| (d.name, d.row_log) = ("toy".to_owned(), 14))
}

/// A model registered with hidden weights without any of the registration checks, and its secret
/// key.
pub struct Registrar {
    backend: Simd,
    pub model: IntegerModel,
    pub registered: Registered,
    pub secret: Key,
    dir: TempDir,
}

/// A callback that changes the random rows of a segment, given its index. Row 1 holds the pads.
pub type Tamper<'a> = &'a dyn Fn(usize, &mut [Vec<M31>]);

impl Registrar {
    pub fn new<S: HashSuite>(model: IntegerModel, secret: Key) -> Self {
        let security = SecurityParams {
            queries: 12,
            g_seed: 0,
            g_fold: 0,
            g_query: 0,
            ..SecurityParams::standard(1)
        };
        Self::with_security::<S>(model, secret, security)
    }

    pub fn with_security<S: HashSuite>(
        model: IntegerModel,
        secret: Key,
        security: SecurityParams,
    ) -> Self {
        let descriptor = model.descriptor.clone();
        let registered = Registered {
            descriptor,
            roots: Vec::new(),
            segment_digests: Vec::new(),
            tables: None,
            security,
            manifest: [7; 32],
            epoch: Some([1; 16]),
        };
        let mut registrar = Self {
            backend: Simd::default(),
            model,
            registered,
            secret,
            dir: tempfile::tempdir().unwrap(),
        };
        registrar.registered = commit_weights::<S, _>(&registrar.prover(), &|_| ()).unwrap();
        registrar
    }

    /// Commits the weights again, in layer groups with these numbers of segments.
    pub fn in_groups(mut self, sizes: &[usize]) -> Self {
        let groups = Groups::from_sizes(sizes.iter().copied()).unwrap();
        self.registered = self.registered.with_blank_groups(&groups).unwrap();
        self.registered = commit_weights::<Blake2s, _>(&self.prover(), &|_| ()).unwrap();
        self
    }

    pub fn security(&self) -> SecurityParams {
        self.registered.security
    }

    pub fn prover(&self) -> HidingProver<'_, Simd> {
        HidingProver {
            backend: &self.backend,
            registered: &self.registered,
            model: &self.model,
            dir: self.dir.path(),
            secret: &self.secret,
        }
    }

    /// Proves a witness, even if it violates constraints. The text opening supplies the text's root
    /// and pad. Each boundary's values come from the sending segment.
    pub fn prove<S: HashSuite>(
        &self,
        witness: &Witness,
        key: &Key,
        text: &TextOpening,
        tamper: Tamper<'_>,
    ) -> Proof {
        self.prove_up_to::<S>(HEAD, witness, key, text, tamper)
    }

    /// Commits to segment `l` of a witness.
    fn commit<S: HashSuite>(
        &self,
        l: usize,
        witness: &Witness,
        key: &Key,
        text: &TextOpening,
        tamper: Tamper<'_>,
    ) -> MaskedSegment<Simd> {
        let model = &self.registered;
        let shared_keys = SharedKeys {
            key: key.clone(),
            text: Some(text.clone()),
        };
        let states = [
            witness.get(EMBED, "text"),
            witness.streams[0].clone(),
            witness.streams[1].clone(),
            witness.get(HEAD, "text"),
        ];
        let segment_key = key.segment(l as u32);
        let pads = [segment_before(model, l), l]
            .map(|l| shared_keys.pads(model, witness.public_input.tokens(), l));
        let mut random = random_rows(
            &self.backend,
            &segment_key,
            model.descriptor.row_log().into(),
            &pads.concat(),
        );
        tamper(l, &mut random);
        self.prover().commit_columns::<S>(
            witness.circuits[l].clone(),
            witness.columns[l].clone(),
            &segment_key,
            random,
            states[l].clone(),
            states[l + 1].clone(),
        )
    }

    /// Like [`Self::prove`], in mode 2. Witnesses beyond `memory_budget` bytes are recomputed.
    pub fn prove_aggregated(
        &self,
        witness: &Witness,
        key: &Key,
        text: &TextOpening,
        memory_budget: usize,
    ) -> Proof {
        let model = &self.registered;
        let commit = |l| self.commit::<Blake2s>(l, witness, key, text, &|_, _| ());
        let prover = self.prover();
        let keys = ProofKeys::from_permit(
            &self.secret,
            SharedKeys {
                key: key.clone(),
                text: None,
            },
        );
        let masking = prover.masking(&keys).with_forged_witnesses(&commit);
        let input = witness.public_input.clone();
        let statement = LazyStatement::new::<Blake2s>(model, input, MODE_AGGREGATED).unwrap();
        let layout = model.layout(statement.input.tokens());
        let groups = || {
            layout.groups().iter().map(|group| {
                GroupProver::<Blake2s, _>::masked(&masking, group).with_cache_bytes(memory_budget)
            })
        };
        let committed: Vec<_> = groups()
            .map(|group| {
                group
                    .commit(&statement.input, HiddenState::new(Vec::new()), &drop)
                    .unwrap()
            })
            .collect();
        let roots = committed.iter().flat_map(|group| group.roots().to_vec());
        let roots: Vec<_> = roots.chain([text.root()]).collect();
        let seed = ProofSeed::draw(&self.backend, model, &statement, &roots);
        let proofs = groups()
            .zip(committed)
            .map(|(group, committed)| group.prove(&statement, &seed, committed).unwrap().0)
            .collect();
        assemble(seed.header(model, &statement), proofs)
    }

    /// Like [`Self::prove`], without the segments after `last`.
    pub fn prove_up_to<S: HashSuite>(
        &self,
        last_segment: usize,
        witness: &Witness,
        key: &Key,
        text: &TextOpening,
        tamper: Tamper<'_>,
    ) -> Proof {
        let model = &self.registered;
        let prover = self.prover();
        let commit = |l| self.commit::<S>(l, witness, key, text, tamper);
        let committed: Vec<_> = (0..=last_segment).map(commit).collect();
        let roots: Vec<_> = committed
            .iter()
            .map(|c| c.root())
            .chain([text.root()])
            .collect();
        let statement =
            LazyStatement::new::<S>(model, witness.public_input.clone(), MODE_FORKED).unwrap();
        let (seed, seed_nonce) = draw_seed::<S, _>(&self.backend, model, &statement, &roots);
        let proved = committed
            .into_iter()
            .enumerate()
            .map(|(l, c)| prover.prove_segment::<S>(&statement, &seed, l, c).unwrap());
        let (segments, boundary_values): (Vec<_>, Vec<_>) = proved.unzip();
        let boundaries = boundary_values
            .into_iter()
            .flat_map(|(_, outgoing)| outgoing)
            .collect();
        let PublicInput {
            ids,
            sequences,
            output,
        } = statement.input;
        let model_id = statement.model_id;
        let version = PROTOCOL_VERSION;
        let suite = S::ID;
        let mode = MODE_FORKED;
        Proof {
            header: Header {
                version,
                suite,
                mode,
                model_id,
                ids,
                sequences,
                output,
                roots,
                seed_nonce,
                boundaries,
            },
            segments,
            opening: None,
        }
    }
}

/// The columns of all segments for one statement.
#[derive(Clone)]
pub struct Witness {
    /// The input as the verifier sees it, without the hidden tokens.
    pub public_input: PublicInput,
    pub circuits: [Circuit; 3],
    pub columns: [Columns; 3],
    /// The residual stream after the embedding and after the layer.
    streams: [Vec<i32>; 2],
}

impl Witness {
    /// Builds the witness from the model's run on `input`. The completions may be false, and the
    /// tokens may be padding entries of the vocabulary.
    pub fn new(model: &IntegerModel, public_input: &PublicInput, input: &PublicInput) -> Self {
        let descriptor = int16_of(model);
        let padded_vocab_model = edit_descriptor(model.clone(), |d| {
            d.vocab = d.embed_inputs().min(d.head_outputs()) as u32
        });
        let Int16Trace {
            embed,
            layers,
            head,
        } = run(&padded_vocab_model, input).unwrap();
        let streams = [embed.x.clone(), layers[0].ffn.x.clone()];
        let norm = normalised_stream(descriptor, 1, &streams[1], padded_rows(input));
        let layer = Trace::Layer {
            spec: &descriptor.layers[0],
            input: &embed.x,
            trace: &layers[0],
        };
        let traces = [
            Trace::Embed(&embed),
            layer,
            Trace::Head {
                input: &streams[1],
                norm: &norm,
                trace: &head,
            },
        ];
        let circuits = [0, 1, 2]
            .map(|l| circuit::build(&model.descriptor, &exp_tables(), public_input, l).unwrap());
        let mut columns = [0, 1, 2].map(|l| {
            columns_without_multiplicities(descriptor, &circuits[l], input, traces[l]).unwrap()
        });
        circuits
            .iter()
            .zip(&mut columns)
            .for_each(|(c, columns)| recount(c, columns));
        Self {
            public_input: public_input.clone(),
            circuits,
            columns,
            streams,
        }
    }

    fn column_index(&self, segment: usize, name: &str) -> usize {
        let circuit = &self.circuits[segment];
        let mut names = circuit
            .columns
            .iter()
            .map(|column| &column.name)
            .chain(circuit.sums.iter().map(|sum| &sum.name));
        names
            .position(|candidate| candidate == name)
            .unwrap_or_else(|| panic!("no column {name}"))
    }

    /// Returns a column, or the rows of a sum.
    pub fn get(&self, segment: usize, name: &str) -> Vec<i32> {
        self.columns[segment][self.column_index(segment, name)]
            .iter()
            .map(|&v| centred(v) as i32)
            .collect()
    }

    /// Sets one cell.
    pub fn set(&mut self, segment: usize, name: &str, row: usize, value: i64) {
        let column = self.column_index(segment, name);
        self.columns[segment][column][row] = signed(value);
    }

    /// Recomputes the head's gap columns (the best logit minus each token's logit) so that their
    /// equations hold, and recounts its lookups.
    pub fn recompute_gaps(&mut self) {
        let circuit = self.circuits[HEAD].clone();
        for constraint in circuit.constraints.iter().filter(|constraint| {
            constraint
                .name
                .strip_prefix("gap.")
                .is_some_and(|i| i.parse::<u32>().is_ok())
        }) {
            let names = [0, 1].map(|part| format!("{}.{part}", constraint.name));
            for row in 0..1 << constraint.log_size {
                names.iter().for_each(|name| self.set(HEAD, name, row, 0));
                let gap = i64::from(cell(&circuit, &constraint.expr, row, &self.columns[HEAD]).0);
                names
                    .iter()
                    .zip([gap & 0xffff, gap >> 16])
                    .for_each(|(name, part)| self.set(HEAD, name, row, part));
            }
        }
        recount(&circuit, &mut self.columns[HEAD]);
    }

    /// Returns the names of the constraints that a segment violates, plus `lookup` if any lookup
    /// fails.
    pub fn violations(&self, segment: usize) -> Vec<&str> {
        let circuit = &self.circuits[segment];
        let columns = &self.columns[segment];
        let constraints = circuit.constraints.iter().filter(|e| {
            (0..1 << e.log_size).any(|row| cell(circuit, &e.expr, row, columns) != signed(0))
        });
        constraints
            .map(|e| e.name.as_str())
            .chain(count(circuit, columns).err().map(|_| "lookup"))
            .collect()
    }
}
