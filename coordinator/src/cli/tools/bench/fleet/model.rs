//! Finds the registration that a shape, a checkpoint or a registered model has or would get.

use super::JobArgs;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::model::register::{LayoutRequest, RegisterOptions};
use crate::cli::model::validate::layout::{options_for_length, whole_outline};
use crate::cli::tools::bench::layout::LayoutArgs;
use obelysk_coordinator::bench;
use obelysk_model::import::{DecoderSpec, ModelConfig, read_config};
use obelysk_model::preset::{self, Preset};
use obelysk_model::random_model::RandomModel;
use obelysk_model::validate::preset_config;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::register::needs::{self, RegistrationNeeds};
use std::path::Path;

/// The preset whose architecture a list of dimensions has.
const LLAMA: &str = "llama3-8b";
const CONFIG_FILE: &str = "config.json";

/// The model of a job.
pub(crate) struct JobModel {
    /// Its roots commit to nothing, unless the model is registered.
    pub registered: Registered,
    /// `None` if the model is registered.
    pub registration: Option<RegistrationNeeds>,
    /// The context length, if it is known.
    pub context_tokens: Option<u64>,
}

impl JobModel {
    /// Finds the model for texts of up to `rows` rows.
    pub(crate) fn new(
        home: &Home,
        args: &JobArgs,
        layout: LayoutArgs,
        rows: usize,
    ) -> Result<Self, Failure> {
        let options = options_for_length(layout.options(), rows);
        let Some(name) = &args.model else {
            return Self::of_shape(home, &args.shape, args, &options, rows);
        };
        let path = Path::new(name);
        let folder = match path.parent() {
            Some(parent) if path.is_file() && path.ends_with(CONFIG_FILE) => {
                &Path::new(".").join(parent)
            }
            _ => path,
        };
        if ModelFolder::open_any(folder).is_ok() || !folder.is_dir() {
            return match ModelFolder::open_any(folder).or_else(|_| home.open(name)) {
                Ok(model) => Self::of_registered(model.registered, layout),
                Err(_) if preset::named(name).is_ok() => {
                    Self::of_shape(home, name, args, &options, rows)
                }
                Err(failure) => Err(failure),
            };
        }
        let ModelConfig::Decoder(mut config) = read_config(folder)? else {
            return Err(not_a_decoder());
        };
        let context_tokens = Some(config.positions as u64);
        config.positions = config.positions.max(rows + 1);
        let registered = blank_registration(home, &config, &options)?;
        Ok(Self {
            registration: Some(needs::estimate(&config, &registered)?),
            registered,
            context_tokens,
        })
    }

    fn of_registered(registered: Registered, layout: LayoutArgs) -> Result<Self, Failure> {
        if matches!(registered.descriptor, Descriptor::Encoder(_)) {
            return Err(not_a_decoder());
        }
        if layout.groups.is_some() {
            return Err(Failure::input(
                "a registered model has its layer groups: remove --groups, or name its checkpoint",
            ));
        }
        Ok(Self {
            registered,
            registration: None,
            context_tokens: None,
        })
    }

    fn of_shape(
        home: &Home,
        name: &str,
        args: &JobArgs,
        options: &RegisterOptions,
        rows: usize,
    ) -> Result<Self, Failure> {
        let shape = bench::parse_shape(name, args.layers)?;
        let named = preset::named(name).ok().filter(|_| !args.is_seeded);
        let preset = Preset {
            layers: shape.layers.into(),
            width: shape.width.into(),
            heads: shape.heads.into(),
            kv_heads: shape.kv_heads.into(),
            head_dim: shape.head_dim.into(),
            ffn: shape.ffn.into(),
            vocab: shape.vocab.into(),
            ..named.clone().map_or_else(|| preset::named(LLAMA), Ok)?
        };
        let mut config = preset_config(&preset);
        config.positions = config.positions.max(rows + 1);
        let registered = if named.is_some() {
            blank_registration(home, &config, options)?
        } else {
            // This is the model of `bench scale`. No weight is generated, so any seed will do.
            let source = RandomModel::int16(&shape, 0).with_context(rows as u32 + 1);
            bench::blank_registration(home, options, &source)?
        };
        Ok(Self {
            registration: Some(needs::estimate(&config, &registered)?),
            registered,
            context_tokens: preset.positions,
        })
    }
}

fn blank_registration(
    home: &Home,
    config: &DecoderSpec,
    options: &RegisterOptions,
) -> Result<Registered, Failure> {
    let recipe = home.defaults().recipe;
    let outline = whole_outline(&ModelConfig::Decoder(config.clone()), recipe)?;
    let layout = LayoutRequest::new(options, recipe)?.resolve(outline, config.layers)?;
    Ok(layout.blank_registration()?)
}

fn not_a_decoder() -> Failure {
    Failure::input("this model generates no answers; `obelysk model validate` estimates its proofs")
}
