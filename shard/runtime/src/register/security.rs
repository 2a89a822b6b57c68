//! Derives a model's security parameters from the level that the user asks for, such that the
//! model's largest statement without passes or a history still reaches it
//! (`docs/specification/soundness.md` §8).

use super::has_hidden_weights;
use crate::error::{Error, RegistrationError};
use obelysk_model::import::ModelConfig;
use obelysk_model::validate;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::input::HIDDEN_ID;
use obelysk_protocol::circuit::merge::merge;
use obelysk_protocol::circuit::short_block::ShortBlock;
use obelysk_protocol::circuit::table::MAX_TUPLE;
use obelysk_protocol::circuit::{self, Circuit, exp_tables, segment_count};
use obelysk_protocol::field::P;
use obelysk_protocol::transcript::{HashSuite as _, Poseidon252};
use obelysk_protocol::verifier::groups::ProofLayout;
use obelysk_protocol::verifier::hiding::max_pads;
use obelysk_protocol::verifier::opening::{MAX_ORACLES, MAX_POW, OpeningParams};
use obelysk_protocol::verifier::plan::item_count;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_shard::registration::{RegisterError, blank_input};
use serde::{Deserialize, Serialize};

/// The smallest number of rows that an int16 decoder divides into the maximum number of blocks.
/// With a short context, it has more pairs of blocks in attention than the longest statement has.
const ROWS_OF_MOST_BLOCKS: usize = 512;
/// A bound on the degree of the challenges that batch nothing: the coordinates of a point.
const MAX_POINT_DEGREE: usize = 64;

/// The security level of a registration, in bits. Every verdict states the level of its own proof.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[non_exhaustive]
pub enum Security {
    /// The fastest and smallest proofs.
    #[cfg_attr(feature = "clap", value(name = "100"))]
    #[default]
    Bits100,
    /// Proofs are about a tenth larger. Those of more than 4,096 tokens can have a few bits fewer.
    #[cfg_attr(feature = "clap", value(name = "110"))]
    Bits110,
    /// Proofs are about a quarter larger, and need much more proof of work. Not for contracts or
    /// mode 0.
    #[cfg_attr(feature = "clap", value(name = "128"))]
    Bits128,
}

/// Upper bounds over all spans of all statements of a model.
struct WorstCase {
    /// log2 of the leaves of a lookup tree.
    tree_log: u32,
    /// The degree of a challenge without grinding: its error times the size of the field.
    degree: usize,
}

impl WorstCase {
    /// Layers are merged only if the `registered` model is given, because its groups decide that.
    fn of(descriptor: &Descriptor, registered: Option<&Registered>) -> Result<Self, RegisterError> {
        let max_rows = match descriptor.encoder() {
            Some(encoder) => descriptor.max_tokens().min(encoder.positions as usize),
            None => descriptor.max_tokens(),
        };
        let exponentials = exp_tables();
        let mut tree_log = 0;
        let mut degree = MAX_POINT_DEGREE;
        let mut include = |circuit: &Circuit| {
            tree_log = tree_log.max(circuit.tree_log() as u32);
            degree = degree.max(item_count(circuit)).max(circuit.products.len());
        };
        for rows in [max_rows.min(ROWS_OF_MOST_BLOCKS), max_rows] {
            let mut input = blank_input(descriptor, rows);
            if has_hidden_weights(descriptor) {
                input.ids.fill(HIDDEN_ID);
            }
            for segment in 0..segment_count(descriptor) {
                include(&circuit::build(descriptor, &exponentials, &input, segment)?);
            }
        }
        // Short statements merge several layers into one circuit, which can be the largest of all.
        for (rows, layout) in registered
            .iter()
            .flat_map(|model| merged_layouts(model, max_rows))
        {
            let input = blank_input(descriptor, rows);
            for span in layout.spans().filter(|span| span.len() > 1) {
                let layers = span.map(|layer| {
                    let whole = circuit::build(descriptor, &exponentials, &input, layer)?;
                    ShortBlock::apply(registered.and_then(|model| model.short_block(rows)), whole)
                });
                let layers = layers.collect::<Result<_, _>>()?;
                include(&merge(layers, descriptor.row_log().into())?.circuit);
            }
        }
        // One bit covers other kinds of statement, such as sampled ones, and those with lean layers or a
        // short block. If one sequence cannot fill all rows, another division into sequences can have 36
        // pairs of blocks instead of 15.
        let margin_log = 1 + u32::from((descriptor.positions() as usize) < max_rows);
        Ok(Self {
            tree_log: tree_log + margin_log,
            degree: degree << margin_log,
        })
    }
}

/// Returns each layout that merges layers, with the numbers of rows at which its circuits are
/// largest. Spans only get shorter as statements grow.
fn merged_layouts(model: &Registered, max_rows: usize) -> Vec<(usize, ProofLayout)> {
    let mut found = Vec::new();
    let mut layout = model.layout(1);
    for rows in 1..=max_rows {
        if layout.spans().all(|span| span.len() == 1) {
            break;
        }
        let next = model.layout(rows + 1);
        if next != layout || [ROWS_OF_MOST_BLOCKS, max_rows].contains(&rows) {
            found.push((rows, layout));
        }
        layout = next;
    }
    found
}

impl Security {
    /// Returns the level with which a model was registered, or the default if none has its number
    /// of queries.
    pub(crate) fn of(model: &Registered) -> Self {
        let has_queries = |level: &Self| {
            let parameters = level.parameters_for(model);
            parameters.is_ok_and(|found| found.queries == model.security.queries)
        };
        let levels = [Self::Bits100, Self::Bits110, Self::Bits128];
        levels.into_iter().find(has_queries).unwrap_or_default()
    }

    const fn bits(self) -> u32 {
        match self {
            Self::Bits100 => 100,
            Self::Bits110 => 110,
            Self::Bits128 => 128,
        }
    }

    /// Refuses a level that the hash suite with this id cannot reach.
    pub fn check_suite(self, suite: u8) -> Result<(), Error> {
        if self == Self::Bits128 && suite == Poseidon252::ID {
            let cause = "the hash of contracts, Poseidon252, has about 125 bits against collisions";
            return Err(self.out_of_reach(cause, Self::Bits110));
        }
        Ok(())
    }

    /// Refuses a level that a float model with these dimensions cannot reach, before any work is
    /// spent on quantising it.
    pub fn check_config(self, config: &ModelConfig, suite: u8) -> Result<(), Error> {
        match validate::default_outline(config) {
            Ok(outline) => self.parameters(&outline, suite).map(|_| ()),
            // The quantiser reports why it does not support the architecture.
            Err(_) => Ok(()),
        }
    }

    /// Returns the parameters of this level for a model without layer groups, and the hash suite
    /// with this id.
    pub fn parameters(self, descriptor: &Descriptor, suite: u8) -> Result<SecurityParams, Error> {
        self.solve(descriptor, suite, None)
    }

    /// Returns the parameters of this level for a registration's descriptor, suite and groups.
    pub fn parameters_for(self, model: &Registered) -> Result<SecurityParams, Error> {
        self.solve(&model.descriptor, model.suite(), Some(model))
    }

    fn solve(
        self,
        descriptor: &Descriptor,
        suite: u8,
        registered: Option<&Registered>,
    ) -> Result<SecurityParams, Error> {
        if self == Self::Bits100 {
            return Ok(default_parameters(descriptor));
        }
        self.check_suite(suite)?;
        let worst = WorstCase::of(descriptor, registered)?;
        self.derive(descriptor, suite, &worst).map_err(|cause| {
            let possible = match Self::Bits110.derive(descriptor, suite, &worst) {
                Ok(_) => Self::Bits110,
                Err(_) => Self::Bits100,
            };
            self.out_of_reach(cause, possible)
        })
    }

    /// Solves each term of the budget for its parameter. The error is the cause of a refusal.
    fn derive(
        self,
        descriptor: &Descriptor,
        suite: u8,
        worst: &WorstCase,
    ) -> Result<SecurityParams, &'static str> {
        let defaults = default_parameters(descriptor);
        let mut model = Registered {
            descriptor: descriptor.clone(),
            roots: Vec::new(),
            segment_digests: Vec::new(),
            tables: None,
            security: defaults,
            manifest: [0; 32],
            epoch: has_hidden_weights(descriptor).then_some([0; 16]),
        };
        let opening = model.opening();
        opening
            .validate()
            .map_err(|_| "its commitments have an unsupported row length or rate")?;
        // With hidden weights, τ batches the claims on two oracles, one per pad and one more.
        let tau_degree = model.epoch.map_or(0, |_| max_pads(&opening) + 3);
        let needs_stretching = self.grinding(worst.degree.max(tau_degree) as f64) > 0;
        let codeword_len = f64::from(opening.log_n()).exp2();
        let leaf_degree = (MAX_TUPLE + 1) as f64;
        let mut security = defaults;
        if needs_stretching {
            if suite == Poseidon252::ID {
                return Err("its circuits have too many constraints for a contract's challenges");
            }
            security.g_seed = self.grinding(leaf_degree);
            if worst.tree_log + u32::from(security.g_seed) > MAX_POW {
                return Err("its longest proofs would have to grind more than 2^40 hashes");
            }
            security.is_stretched = true;
            security.g_fold = self.grinding(codeword_len + 5.0).max(defaults.g_fold);
            // One more search of this length per opening costs little, and saves queries.
            security.g_query = security.g_fold.max(defaults.g_query);
        } else {
            let leaves = f64::from(worst.tree_log).exp2();
            let theta_degree = f64::from(MAX_ORACLES.ilog2()) * (codeword_len + 5.0);
            security.g_seed = self.grinding(leaf_degree * leaves).max(defaults.g_seed);
            security.g_fold = self.grinding(theta_degree).max(defaults.g_fold);
            // In mode 0, a query nonce takes the seed's role for the next segment.
            security.g_query = security.g_seed.max(defaults.g_query);
        }
        security.queries = self.queries(&opening, security.g_query);
        model.security = security;
        if model.max_proofs() == Some(0) {
            return Err("its rows are too short to hide the weights from that many queries");
        }
        Ok(model.security)
    }

    /// Returns the grinding bits that lift a challenge with the error `degree / q` to this level.
    fn grinding(self, degree: f64) -> u8 {
        let field_bits = 4.0 * f64::from(P).log2();
        let missing_bits = f64::from(self.bits()) - (field_bits - degree.log2());
        missing_bits.ceil().max(0.0) as u8
    }

    /// Returns the number of queries that reach this level after `grinding` bits.
    fn queries(self, opening: &OpeningParams, grinding: u8) -> u16 {
        let bits_per_query = -(1.0 - opening.distance() / 2.0).log2();
        ((f64::from(self.bits()) - f64::from(grinding)) / bits_per_query).ceil() as u16
    }

    fn out_of_reach(self, cause: &'static str, possible: Self) -> Error {
        RegistrationError::Security {
            requested: self.bits(),
            possible: possible.bits(),
            cause,
        }
        .into()
    }
}

fn default_parameters(descriptor: &Descriptor) -> SecurityParams {
    if has_hidden_weights(descriptor) {
        SecurityParams::with_tails(descriptor.blowup_log())
    } else {
        SecurityParams::standard(descriptor.blowup_log())
    }
}
