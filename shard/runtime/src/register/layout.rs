//! Decides the layout of a registration's commitments: its groups, row length and code rate.
//! Registration on one machine and by a cluster, estimates and benchmarks all decide it here.

use super::purpose::Purpose;
use super::{Attention, Recipe, RegisterOptions, Security, Trees, has_hidden_weights};
use crate::error::{Error, RegistrationError};
use crate::models::model_folder::ModelFolder;
use crate::ungrouped::choice::TreeChoice;
use crate::ungrouped::trees::UngroupedTrees;
use obelysk_model::import::is_new_family;
use obelysk_model::quantise::QuantiseOptions;
use obelysk_model::weights::segment_shapes;
use obelysk_model::{StoredModel, WeightSource as _, store};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::segment_count;
use obelysk_protocol::transcript::{Digest, HashSuite as _, Poseidon252};
use obelysk_protocol::verifier::groups::{self, Groups, GroupsError};
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_shard::hiding::row_log_for_pads;
use obelysk_shard::prover::group_tree::GroupTree;
use obelysk_shard::registration::{RegisterError, code_shape};
use std::ops::RangeInclusive;
use std::path::Path;

/// log2 of the most leaves in a joint tree that is built or recomputed. Such a tree takes 4 GiB.
const MAX_CODEWORD_LOG: u8 = 26;
/// log2 of the longest rows that an opening supports.
const MAX_ROW_LOG: u8 = 24;

/// The choices of the options and earlier registrations. The model's shape decides the rest.
#[derive(Clone, Debug)]
pub struct LayoutRequest {
    trees: Trees,
    suite: u8,
    security: Security,
    group_count: Option<usize>,
    /// The groups of an earlier registration, which keep their code rate too.
    kept_groups: Option<Groups>,
    row_log: Option<u8>,
    /// Replaces the descriptor's code rate before anything is chosen.
    blowup_log: Option<u8>,
    /// Whether new groups leave the code rate of a large model unchanged.
    keeps_rate: bool,
    /// Replaces the descriptor's attention.
    attention: Option<Attention>,
    /// Whether the model otherwise gets fine attention, if it can have it.
    prefers_fine_attention: bool,
}

/// The layout of one model's commitments.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Layout {
    /// The model, with its final row length and code rate.
    pub descriptor: Descriptor,
    pub(super) commitments: Commitments,
    suite: u8,
    security: Security,
}

/// The trees to which a model's weights are committed.
#[derive(Clone, Debug)]
pub(super) enum Commitments {
    /// One tree for each group. There are at least two.
    Groups(Groups),
    Ungrouped(UngroupedTrees),
}

impl LayoutRequest {
    /// Returns the request for a model that has no earlier registration.
    ///
    /// # Errors
    /// The options contradict each other.
    pub fn new(options: &RegisterOptions, recipe: Recipe) -> Result<Self, Error> {
        Self::following(options, recipe, None, None)
    }

    /// Returns the request with which `source` is registered in the folder `target`.
    pub(super) fn for_folders(
        options: &RegisterOptions,
        recipe: Recipe,
        source: &Path,
        target: &Path,
    ) -> Result<Self, Error> {
        let registered_in = |folder| Some(ModelFolder::open_any(folder).ok()?.registered);
        let named = registered_in(target).filter(|_| !options.replace);
        let original = registered_in(source);
        let request = Self::following(options, recipe, named.as_ref(), original.as_ref())?;
        Ok(match original {
            Some(_) => request,
            None => request.for_family_of(source),
        })
    }

    /// Applies the defaults of the family whose configuration is in `folder`.
    #[must_use]
    pub fn for_family_of(self, folder: &Path) -> Self {
        Self {
            prefers_fine_attention: is_new_family(folder),
            ..self
        }
    }

    /// Unless the options choose, a name that is not being replaced keeps its layout, and so does a
    /// source that is itself a registered model. Services register their models on every start, and
    /// must get the same id after an upgrade.
    fn following(
        options: &RegisterOptions,
        recipe: Recipe,
        named: Option<&Registered>,
        source: Option<&Registered>,
    ) -> Result<Self, Error> {
        let suite = options.suite.id();
        let TreeChoice { trees, precedent } = TreeChoice::new(options, recipe, named, source)?;
        options.check_attention(trees)?;
        let mut request = precedent.map_or(
            Self {
                trees,
                suite,
                security: options.security,
                group_count: options.group_count(),
                kept_groups: None,
                row_log: None,
                blowup_log: None,
                keeps_rate: options.is_for(Purpose::Starknet),
                attention: None,
                prefers_fine_attention: false,
            },
            Self::like,
        );
        request.suite = suite;
        request.security = options.security;
        request.row_log = options.row_log.or(request.row_log);
        // A source with fine attention keeps it, whatever the name held before.
        let attention = |model: &Registered| Attention::of(&model.descriptor);
        let of_source = source.map(attention).filter(|&it| it == Attention::Fine);
        let kept_attention = of_source.or(named.map(attention));
        request.attention = options.attention.or(kept_attention);
        // A conversion must give the id that the float model would get.
        let has_group_rate =
            |model: &&Registered| model.descriptor.int16().is_some() && has_chosen_rate(model);
        let original_rate = source
            .filter(has_group_rate)
            .map(|_| QuantiseOptions::default().blowup_log);
        request.blowup_log = request.blowup_log.or(original_rate);
        Ok(request)
    }

    /// Returns the request that reproduces the descriptor and roots of a registration, which may be
    /// untrusted. The security level changes neither.
    pub(super) fn like(model: &Registered) -> Self {
        let row_log = model.descriptor.row_log();
        let is_supported = supported_row_logs(&model.descriptor).contains(&row_log);
        let row_log = is_supported.then_some(row_log);
        let request = Self {
            trees: Trees::of(model),
            suite: model.suite(),
            security: Security::default(),
            group_count: None,
            kept_groups: Some(model.groups()),
            row_log,
            blowup_log: Some(model.descriptor.blowup_log()),
            keeps_rate: false,
            attention: Some(Attention::of(&model.descriptor)),
            prefers_fine_attention: false,
        };
        match request.trees.ungrouped() {
            None => request,
            Some(trees) => Self {
                kept_groups: None,
                row_log: trees.kept_row_log(row_log),
                blowup_log: None,
                ..request
            },
        }
    }

    /// Returns the kind of trees.
    #[must_use]
    pub(crate) const fn trees(&self) -> Trees {
        self.trees
    }

    /// Lays out a model of `layers` layers. An outline with one layer is enough.
    ///
    /// # Errors
    /// The model has no valid circuits, or cannot have the requested groups or rows.
    pub fn resolve(&self, mut descriptor: Descriptor, layers: usize) -> Result<Layout, Error> {
        if let Some(blowup_log) = self.blowup_log {
            *CodeFields::of(&mut descriptor).blowup_log = blowup_log;
        }
        // The layout must not depend on the attention, so that a conversion gives the id that the
        // float model would get.
        let mut attention = self.attention.unwrap_or_else(|| Attention::of(&descriptor));
        Attention::Standard.apply(&mut descriptor)?;
        let (commitments, chosen_row_log) = match self.trees.ungrouped() {
            None => self.choose_groups(&mut descriptor, layers)?,
            Some(trees) => (
                Commitments::Ungrouped(trees),
                trees.choose_row_log(&descriptor, layers, self.row_log)?,
            ),
        };
        self.set_row_log(&mut descriptor, chosen_row_log)?;
        let is_continuable =
            matches!(commitments, Commitments::Groups(_)) && self.suite != Poseidon252::ID;
        // A hybrid's longer texts need continued proofs, and the contract for whole proofs lacks its tables.
        if descriptor.is_hybrid() && !is_continuable {
            return Err(RegistrationError::UnsupportedHybridLayout.into());
        }
        if attention == Attention::Fine && !is_continuable {
            return Err(RegistrationError::UnsupportedAttention.into());
        }
        let can_be_fine = is_continuable && Attention::can_be_fine(&descriptor);
        if self.attention.is_none() && self.prefers_fine_attention && can_be_fine {
            attention = Attention::Fine;
        }
        attention.apply(&mut descriptor)?;
        Ok(Layout {
            descriptor,
            commitments,
            suite: self.suite,
            security: self.security,
        })
    }

    /// Returns the kept groups, or else new ones and their row length. New groups also set the
    /// descriptor's code rate.
    fn choose_groups(
        &self,
        descriptor: &mut Descriptor,
        layers: usize,
    ) -> Result<(Commitments, Option<u8>), Error> {
        let covers_model = |groups: &Groups| {
            groups
                .ranges()
                .last()
                .is_some_and(|last| last.end == layers + 2)
        };
        if let Some(groups) = self.kept_groups.clone().filter(covers_model) {
            return Ok((Commitments::Groups(groups), None));
        }
        let choose = if self.keeps_rate {
            groups::choose_at_own_rate
        } else {
            groups::choose
        };
        let choice = choose(descriptor, layers, self.group_count).map_err(groups_error)?;
        *CodeFields::of(descriptor).blowup_log = choice.blowup_log;
        let commitments = if choice.groups.count() > 1 {
            Commitments::Groups(choice.groups)
        } else {
            Commitments::Ungrouped(UngroupedTrees::Joint)
        };
        Ok((commitments, Some(choice.row_log)))
    }

    fn set_row_log(&self, descriptor: &mut Descriptor, chosen: Option<u8>) -> Result<(), Error> {
        if let Some(row_log) = self.row_log {
            let (min, max) = supported_row_logs(descriptor).into_inner();
            if !(min..=max).contains(&row_log) {
                return Err(RegistrationError::RowLogRange { min, max }.into());
            }
            *CodeFields::of(descriptor).row_log = row_log;
            return Ok(());
        }
        // At 128 bits, the grinding of folds doubles with the row length, so rows stay short.
        if let Some(row_log) = chosen.filter(|_| self.security != Security::Bits128) {
            *CodeFields::of(descriptor).row_log = row_log;
        }
        // The layer features of hidden weights may need more pads than these rows hold.
        if descriptor
            .int16()
            .is_some_and(|model| model.hidden_weights && model.has_layer_features())
            && let Some(row_log) = row_log_for_pads(descriptor)
        {
            *CodeFields::of(descriptor).row_log = row_log;
        }
        Ok(())
    }

    /// Lays out the integer model in `folder`, and stores its final descriptor.
    ///
    /// # Errors
    /// As [`Self::resolve`], or the descriptor cannot be read or written.
    pub fn apply(&self, folder: &Path) -> Result<Layout, Error> {
        let model = StoredModel::open(folder, 0)?;
        let stored = model.descriptor();
        let layout = self.resolve(stored.clone(), stored.layer_count())?;
        if layout.descriptor != *stored {
            store::write_descriptor(folder, &layout.descriptor)?;
        }
        Ok(layout)
    }
}

impl Layout {
    /// Returns the layer groups, if the model has any.
    pub(super) const fn groups(&self) -> Option<&Groups> {
        match &self.commitments {
            Commitments::Groups(groups) => Some(groups),
            Commitments::Ungrouped(_) => None,
        }
    }

    /// Returns the registration that the model will get, with roots that commit to nothing. It
    /// serves to compute sizes and costs. The descriptor must have all its layers.
    ///
    /// # Errors
    /// The security level is out of reach.
    pub fn blank_registration(&self) -> Result<Registered, Error> {
        let descriptor = &self.descriptor;
        let root =
            |segment| (!segment_shapes(descriptor, segment).is_empty()).then(Digest::default);
        let mut model = Registered {
            descriptor: descriptor.clone(),
            roots: (0..segment_count(descriptor)).map(root).collect(),
            segment_digests: Vec::new(),
            tables: (self.suite == Poseidon252::ID).then_some([1; 32]),
            security: SecurityParams::standard(descriptor.blowup_log()),
            manifest: Digest::default(),
            epoch: has_hidden_weights(descriptor).then_some([0; 16]),
        };
        model.security = match &self.commitments {
            Commitments::Groups(groups) => {
                model = model.with_blank_groups(groups).map_err(groups_error)?;
                self.security.parameters_for(&model)?.joint()
            }
            Commitments::Ungrouped(trees) => trees.mark(self.security.parameters_for(&model)?),
        };
        Ok(model)
    }

    /// Returns the size of the files of committed weights. The descriptor must have all its layers.
    #[must_use]
    pub fn committed_bytes(&self) -> u64 {
        let descriptor = &self.descriptor;
        match &self.commitments {
            Commitments::Groups(groups) => {
                groups.count() as u64 * GroupTree::bytes(code_shape(descriptor).log_n())
            }
            Commitments::Ungrouped(trees) => trees.committed_bytes(descriptor),
        }
    }
}

/// The fields that every kind of descriptor has for its code.
struct CodeFields<'a> {
    row_log: &'a mut u8,
    blowup_log: &'a mut u8,
}

impl<'a> CodeFields<'a> {
    fn of(descriptor: &'a mut Descriptor) -> Self {
        let (row_log, blowup_log) = match descriptor {
            Descriptor::Encoder(model) => (&mut model.row_log, &mut model.blowup_log),
            Descriptor::Int8(model) => (&mut model.row_log, &mut model.blowup_log),
            Descriptor::Int16(model) => (&mut model.row_log, &mut model.blowup_log),
        };
        Self {
            row_log,
            blowup_log,
        }
    }
}

/// Returns whether a registration has the code rate that large models get with their groups. The
/// manifest then names the default rate, with which the model was quantised.
pub(super) fn has_chosen_rate(model: &Registered) -> bool {
    model.is_grouped() && model.descriptor.blowup_log() < QuantiseOptions::default().blowup_log
}

pub(super) fn groups_error(error: GroupsError) -> Error {
    match error {
        GroupsError::Circuit(error) => RegisterError::from(error).into(),
        other => RegistrationError::Groups(other).into(),
    }
}

/// Returns log2 of the row lengths that joint trees of this model may have.
fn supported_row_logs(descriptor: &Descriptor) -> RangeInclusive<u8> {
    // Shorter rows of hidden weights would allow fewer proofs.
    let shortest = if has_hidden_weights(descriptor) {
        descriptor.row_log()
    } else {
        descriptor
            .tile_k_log()
            .saturating_add(descriptor.tile_n_log())
    };
    shortest..=MAX_ROW_LOG.min(MAX_CODEWORD_LOG.saturating_sub(descriptor.blowup_log()))
}
