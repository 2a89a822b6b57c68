//! Implements `model register --for`: chooses the switches that a purpose needs, refuses a model
//! that cannot serve it before any weights are downloaded, and reports the limits that follow.

use super::register::{self, Format, LayoutRequest, LocalSource, Recipe, RegisterOptions, Trees};
use super::validate::layout::with_all_layers;
use crate::cli::args::{Suite, Weights};
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, format_size};
use obelysk_model::fetch::Source;
use obelysk_model::import::{ModelConfig, read_config};
use obelysk_model::validate::{default_outline, int8_outline, preset_config};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::verifier::aggregate::LazyStatement;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::size::expected_bytes;
use obelysk_runtime::models::pocket::{self, POCKET};
use obelysk_runtime::models::sources;
use obelysk_runtime::models::sources::MINILM_NAME;
use obelysk_runtime::register::CHAIN_RATE;
use obelysk_sdk::error::RegistrationError;
use obelysk_shard::registration::blank_input;
use obelysk_starknet::model_cost::{JobCost, ModelCost};
use serde_json::{Value, json};
use std::path::Path;

/// The number of tokens for which a proof's size is estimated, unless the context is shorter.
const ESTIMATED_TOKENS: usize = 64;

/// A value of `--for`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Purpose {
    /// A Starknet contract verifies the proofs. Proving is much slower.
    Starknet,
    /// Neither the registration nor the proofs reveal the weights.
    Private,
    /// Proofs are smaller, but clusters prove more slowly.
    SmallProofs,
}

/// The switches of `model register` that a purpose sets or depends on.
#[derive(Clone, Copy, Debug)]
pub struct Switches {
    pub suite: Suite,
    pub hidden: bool,
    pub trees: Option<Trees>,
    pub groups: Option<usize>,
    pub weights: Option<Weights>,
    pub format: Option<Format>,
}

impl Switches {
    /// Returns the switches for these purposes, or refuses one that contradicts a purpose.
    pub fn serving(mut self, purposes: &[Purpose]) -> Result<Self, Failure> {
        self.hidden |= purposes.contains(&Purpose::Private);
        let has_groups = self
            .groups
            .map_or(self.trees == Some(Trees::Groups), |count| count > 1);
        for purpose in purposes {
            let conflict = match purpose {
                Purpose::Starknet if self.hidden => {
                    "a contract cannot verify hidden weights: choose --for starknet or --for private"
                }
                Purpose::Starknet if has_groups => {
                    "a contract cannot verify layer groups: remove --groups and --trees"
                }
                Purpose::Private
                    if self.weights == Some(Weights::Int8) || self.format.is_some() =>
                {
                    "hidden weights have 16 bits and their own format: remove --weights and --format"
                }
                Purpose::SmallProofs if has_groups || self.trees == Some(Trees::Separate) => {
                    "small proofs need joint trees: remove --groups and --trees"
                }
                _ => continue,
            };
            return Err(Failure::input(conflict));
        }
        if purposes.contains(&Purpose::Starknet) {
            self.suite = Suite::Poseidon252;
        }
        if purposes.iter().any(|&purpose| purpose != Purpose::Private) {
            self.trees = self.trees.or(Some(Trees::Joint));
        }
        Ok(self)
    }

    /// Refuses a model whose architecture or size rules out hidden weights or a contract. Returns
    /// the weights with which it serves its purpose.
    pub fn check_model(
        &self,
        out: &Out,
        home: &Home,
        source: &str,
    ) -> Result<Option<Weights>, Failure> {
        let hidden_encoder = || obelysk_sdk::Error::from(RegistrationError::HiddenEncoder).into();
        if self.hidden && source == MINILM_NAME && !Path::new(source).exists() {
            return Err(hidden_encoder());
        }
        if !self.hidden && self.suite != Suite::Poseidon252 {
            return Ok(self.weights);
        }
        match config_without_weights(out, home, source) {
            Some(ModelConfig::Encoder(_)) if self.hidden => Err(hidden_encoder()),
            Some(config) if config.is_classifier() => {
                Err(obelysk_sdk::Error::from(RegistrationError::ClassifierInContract).into())
            }
            Some(config) if !self.hidden => {
                let spinner = out.spinner("checking that a contract can verify this model");
                let mut recipe = home.defaults().recipe;
                recipe.format = self.format.unwrap_or(recipe.format);
                let forecast = forecast_contract(&config, self.weights, self.trees, recipe);
                spinner.finish_and_clear();
                Ok(self.weights.or(forecast?.weights))
            }
            _ => Ok(self.weights),
        }
    }
}

/// Returns the configuration of a float model if it is available without downloading weights.
/// Registering explains what is wrong with any other source.
fn config_without_weights(out: &Out, home: &Home, source: &str) -> Option<ModelConfig> {
    if let Some(preset) = register::find_preset(source) {
        return Some(ModelConfig::Decoder(preset_config(&preset)));
    }
    if source == POCKET && !Path::new(source).exists() {
        return read_config(&pocket::folder(home).ok()?).ok();
    }
    if let Some(file) = LocalSource::open_if_file(out, source).ok()? {
        return read_config(file.folder()).ok();
    }
    match sources::parse_source(source).ok()? {
        Source::Folder(folder) if folder.join("descriptor.bin").exists() => None,
        Source::Folder(folder) => read_config(&folder).ok(),
        remote => read_config(&register::cache_folder(home, &remote))
            .ok()
            .or_else(|| read_config(sources::fetch_without_weights(out, source)?.path()).ok()),
    }
}

/// The form in which a contract can verify a float model.
pub struct ContractForecast {
    /// The weights of a decoder.
    weights: Option<Weights>,
    /// The registration, with roots that commit to nothing.
    pub registered: Registered,
}

/// Finds, from a float model's shape, a form whose shortest proof fits the contract. Without
/// `weights` it prefers int16, which keeps the model's answers and which clusters support,
/// if a typical text fits.
pub fn forecast_contract(
    config: &ModelConfig,
    weights: Option<Weights>,
    trees: Option<Trees>,
    recipe: Recipe,
) -> Result<ContractForecast, Failure> {
    let options = RegisterOptions::default()
        .suite(Suite::Poseidon252)
        .trees(trees);
    let forecast = |outline, rows: usize| -> Result<ContractForecast, Failure> {
        let mut outline = with_all_layers(outline, config, recipe)?;
        let weights = match &mut outline {
            Descriptor::Encoder(model) => {
                model.blowup_log = CHAIN_RATE;
                None
            }
            Descriptor::Decoder(model) => {
                model.blowup_log = CHAIN_RATE;
                Some(Weights::Int8)
            }
            Descriptor::Language(_) => Some(Weights::Int16),
        };
        let layers = outline.layer_count();
        let layout = LayoutRequest::new(&options, recipe)?.resolve(outline, layers)?;
        let registered = layout.blank_registration()?;
        // A decoder's last token has a position, but no row.
        let max_rows = (registered.descriptor.positions() as usize).saturating_sub(1);
        let input = blank_input(&registered.descriptor, rows.min(max_rows).max(1));
        JobCost::new(&registered, &input, Mode::Aggregated).map_err(Failure::input)?;
        Ok(ContractForecast {
            weights,
            registered,
        })
    };
    let int8 = match config {
        ModelConfig::Decoder(config) => int8_outline(config),
        ModelConfig::Encoder(_) => None,
    };
    match (weights, int8) {
        (Some(Weights::Int8), Some(int8)) => forecast(int8, 1),
        (None, Some(int8)) => forecast(default_outline(config)?, ESTIMATED_TOKENS)
            .or_else(|_| forecast(int8, 1))
            .or_else(|_| forecast(default_outline(config)?, 1)),
        _ => forecast(default_outline(config)?, 1),
    }
}

/// The limits of a new registration.
pub struct Limits {
    max_tokens: usize,
    /// The number of tokens of the proof whose size is estimated.
    tokens: usize,
    proof_bytes: u64,
    has_joint_trees: bool,
    starknet: Option<ModelCost>,
}

impl Limits {
    /// Computes the limits if the model was registered for a purpose. Fails if it cannot serve that
    /// purpose after all.
    pub fn of(
        out: &Out,
        model: &Registered,
        purposes: &[Purpose],
    ) -> Result<Option<Self>, Failure> {
        if purposes.is_empty() {
            return Ok(None);
        }
        let spinner = out.spinner("estimating the limits");
        let starknet = purposes
            .contains(&Purpose::Starknet)
            .then(|| ModelCost::new(model));
        spinner.finish_and_clear();
        let starknet = starknet.transpose().map_err(|error| {
            Failure::input(format!(
                "the model is registered, but is of no use on Starknet: {error}"
            ))
        })?;
        let descriptor = &model.descriptor;
        let max_tokens = model.max_tokens().min(descriptor.positions() as usize);
        let tokens = ESTIMATED_TOKENS.min(max_tokens);
        // A decoder's last token has no row.
        let rows = tokens.saturating_sub(descriptor.generates().into());
        let input = blank_input(descriptor, rows.max(1));
        let statement =
            LazyStatement::for_registered_suite(model, input, model.default_mode() as u8)?;
        Ok(Some(Self {
            max_tokens,
            tokens,
            proof_bytes: expected_bytes(model, &statement)?,
            has_joint_trees: Trees::of(model) == Trees::Joint,
            starknet,
        }))
    }

    /// Adds the keys `limits` and `starknet` to a command's result.
    pub fn add_json(&self, result: &mut Value) {
        result["limits"] = json!({ "max_tokens": self.max_tokens, "tokens": self.tokens, "proof_bytes": self.proof_bytes });
        result["starknet"] = json!(self.starknet);
    }

    /// Prints the limits.
    pub fn print(&self, out: &Out) {
        let size = format_size(self.proof_bytes);
        out.field(
            "proof size",
            format_args!("about {size} for {} tokens", self.tokens),
        );
        if let Some(cost) = &self.starknet {
            return cost
                .lines()
                .iter()
                .for_each(|line| out.field("on Starknet", line));
        }
        out.field("longest text", format_args!("{} tokens", self.max_tokens));
        if self.has_joint_trees {
            out.field(
                "in a cluster",
                "the coordinator does much of each proof's work",
            );
        }
    }
}
