//! Chooses the circuits to export for the SMT check that witnesses are unique: tiny decoders that
//! cover every combination of rescaling shifts that the verifier admits in a gadget.

use crate::Result;
use obelysk_protocol::circuit::continued::Text;
use obelysk_protocol::circuit::descriptor::{
    Descriptor, Int16Head, Int16Layer, Int16Model, NormSpec, ResidualProjection, Sections,
};
use obelysk_protocol::circuit::input::HIDDEN_ID;
use obelysk_protocol::circuit::lists::{self, ListedToken, SequenceLists, TokenList};
use obelysk_protocol::circuit::{
    self, BuildError, Circuit, LayerForm, PublicInput, Sampling, Sequence,
};
use std::ops::RangeInclusive;

/// The variant of the circuits to build for a model.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CircuitVariant {
    /// These circuits must have a unique witness for any weights.
    OneWitness,
    /// A negative control: these have a unique witness only for checked weights, so the solver must
    /// find a second one.
    Control,
}

/// Builds a circuit whose layers are plain.
pub fn build_circuit(
    variant: CircuitVariant,
    model: &Int16Model,
    input: &PublicInput,
    segment: usize,
) -> std::result::Result<Circuit, BuildError> {
    build_with_form(variant, model, input.into(), segment, LayerForm::Plain)
}

/// Builds a circuit under test. No other function selects the circuit variant.
pub fn build_with_form(
    variant: CircuitVariant,
    model: &Int16Model,
    text: Text<'_>,
    segment: usize,
    form: LayerForm,
) -> std::result::Result<Circuit, BuildError> {
    let mut descriptor = Descriptor::Int16(model.clone());
    if variant == CircuitVariant::OneWitness {
        descriptor
            .set_sections(&Sections::default().with_one_witness())
            .expect("a 16-bit decoder can have this section");
    }
    circuit::build_for_text(&descriptor, &circuit::exp_tables(), text, segment, form)
}

/// Builds the circuit of a model's only layer.
pub fn build_layer(
    variant: CircuitVariant,
    model: &Int16Model,
) -> std::result::Result<Circuit, BuildError> {
    build_circuit(variant, model, &two_token_input([0, 1, 2], None), LAYER)
}

/// One circuit to export.
pub struct Case {
    /// Describes the model. Heads of the same model differ only in `stated_token`.
    pub model: String,
    /// The next token, for a head whose statement names it.
    pub stated_token: Option<u32>,
    pub circuit: Circuit,
}

/// Segment indices of a model with one layer.
pub const EMBEDDING: usize = 0;
pub const LAYER: usize = 1;
pub const HEAD: usize = 2;
/// The vocabulary size. The three tokens fill two blocks of two logits, and the fourth logit is
/// padding.
const VOCABULARY: u32 = 3;
/// The admitted parameter ranges; [`check_ranges`] compares them with the verifier's.
pub const STREAM_BITS: RangeInclusive<u8> = 24..=28;
pub const LIMB_BITS: RangeInclusive<u8> = 5..=12;
const PRODUCT_SHIFTS: RangeInclusive<u8> = 1..=14;
pub const SCORE_SHIFTS: RangeInclusive<u8> = 1..=12;
const ATTENTION_LIMB_BITS: u8 = 8;
const MAX_ACTIVATION: i32 = (1 << 20) - 1;

/// The parameters that change a layer's equations.
#[derive(Clone, Copy, Debug)]
pub struct Shifts {
    /// Bit width of the residual stream.
    pub stream_bits: u8,
    /// Bits dropped from a projection's sum before it is added to the residual stream.
    pub stream_shift: u8,
    /// Bits in the low limb of the input of the feed-forward network's down projection.
    pub limb_bits: u8,
    /// Bits in the low limb of the input of the attention's output projection.
    pub attention_limb_bits: u8,
    /// Bits dropped from an attention score before the exponential.
    pub score_shift: u8,
    /// Bits dropped from the product of the gate's activation and the second projection. `None`
    /// gives a model like GPT-2: no gate and no rotation, but biases and learned positions.
    pub product_shift: Option<u8>,
}

impl Shifts {
    /// Returns these shifts with the stream that admits every limb.
    pub const fn with_largest_stream(self) -> Self {
        Self {
            stream_bits: *STREAM_BITS.end(),
            stream_shift: 0,
            ..self
        }
    }
}

/// Baseline parameters of a GPT-2-like layer.
pub const UNGATED: Shifts = Shifts {
    stream_bits: 24,
    stream_shift: 1,
    limb_bits: 8,
    attention_limb_bits: ATTENTION_LIMB_BITS,
    score_shift: 7,
    product_shift: None,
};
/// Baseline parameters of a layer with a gated feed-forward network and rotary positions.
pub const GATED: Shifts = Shifts {
    product_shift: Some(6),
    ..UNGATED
};

/// Returns a one-layer decoder whose activation table is clamped to `max_activation`.
pub fn tiny_model(shifts: Shifts, max_activation: i32) -> Int16Model {
    let is_ungated = shifts.product_shift.is_none();
    let bias = |channels: u32| {
        if is_ungated {
            vec![-7; channels as usize]
        } else {
            Vec::new()
        }
    };
    let norm = NormSpec { eps: 1 << 20 };
    let into_stream = |low| ResidualProjection {
        low,
        shift: shifts.stream_shift,
        bias: bias(2),
    };
    let layer = Int16Layer {
        attn_norm: norm.clone(),
        q_bias: bias(4),
        k_bias: bias(4),
        score_shift: shifts.score_shift,
        window: 0,
        o: into_stream(shifts.attention_limb_bits),
        ffn_norm: norm.clone(),
        gate_bias: bias(2),
        activation: (-(1 << 15)..1 << 15)
            .map(|y: i32| (127 * y).clamp(-max_activation, max_activation))
            .collect(),
        gated: shifts.product_shift,
        down: into_stream(shifts.limb_bits),
        features: Default::default(),
    };
    Int16Model {
        name: String::new(),
        vocab: VOCABULARY,
        positions: 4,
        width: 2,
        heads: 1,
        kv_heads: 1,
        head_dim: 4,
        ffn: 2,
        tile_k_log: 1,
        tile_n_log: 1,
        row_log: 17,
        blowup_log: 2,
        stream_log: shifts.stream_bits,
        hidden_weights: false,
        hidden_biases: 0,
        one_witness: false,
        learned_positions: is_ungated,
        // These are the RoPE angles per position, in units of `2^-64` turns.
        frequencies: if is_ungated {
            Vec::new()
        } else {
            vec![1 << 61, 1 << 58]
        },
        layers: vec![layer],
        head: Int16Head {
            norm,
            bias: bias(VOCABULARY),
            fraction: Some(16),
        },
    }
}

/// Returns an input with a two-token prompt, so that attention has a masked row and a row with two
/// keys, and one next token.
fn two_token_input(ids: [u32; 3], sampling: Option<Sampling>) -> PublicInput {
    PublicInput {
        ids: ids.to_vec(),
        sequences: vec![Sequence {
            sampling,
            ..Sequence::greedy(2, 1)
        }],
        output: Vec::new(),
    }
}

/// Builds every circuit of this variant, and passes each to `export`.
pub fn for_each_case(
    variant: CircuitVariant,
    export: &mut dyn FnMut(Case) -> Result<()>,
) -> Result<()> {
    let mut add = |model: String, stated_token: Option<u32>, circuit: Circuit| {
        export(Case {
            model,
            stated_token,
            circuit,
        })
    };
    let layer_shifts = match variant {
        CircuitVariant::OneWitness => all_shifts(),
        CircuitVariant::Control => vec![UNGATED, GATED],
    };
    let mut limit = 1;
    for mut shifts in layer_shifts {
        // The builder refuses the smallest limbs with the smallest streams. Their other shifts are
        // exported with the largest stream.
        if let Err(BuildError::Wraps { .. }) = build_layer(variant, &tiny_model(shifts, 1)) {
            shifts = shifts.with_largest_stream();
        }
        add(
            format!("{shifts:?}"),
            None,
            layer_with_largest_activation(&mut limit, &|limit| {
                build_layer(variant, &tiny_model(shifts, limit))
            })?,
        )?;
    }
    if variant == CircuitVariant::OneWitness {
        check_ranges(variant)?;
        for stream_bits in STREAM_BITS {
            let (width, circuit) = widest_embedding(variant, stream_bits)?;
            add(
                format!("a stream of {stream_bits} bits and {width} channels"),
                None,
                circuit,
            )?;
        }
    }
    for (name, shifts) in [("plain", UNGATED), ("gated", GATED)] {
        let model = tiny_model(shifts, 1);
        add(
            name.to_owned(),
            None,
            build_circuit(
                variant,
                &model,
                &two_token_input([0, 1, 2], None),
                EMBEDDING,
            )?,
        )?;
        add(
            format!("{name}, hidden text"),
            None,
            build_circuit(
                variant,
                &model,
                &two_token_input([HIDDEN_ID, 1, HIDDEN_ID], None),
                EMBEDDING,
            )?,
        )?;
        add(
            format!("{name}, hidden text"),
            None,
            build_circuit(
                variant,
                &model,
                &two_token_input([0, 1, HIDDEN_ID], None),
                HEAD,
            )?,
        )?;
        for (decoding, sampling) in [
            ("greedy", None),
            (
                "sampled",
                Some(Sampling {
                    // The temperature is in thousandths.
                    temperature: 2000,
                    seed: 1,
                }),
            ),
        ] {
            for token in 0..VOCABULARY {
                add(
                    format!("{name}, {decoding}"),
                    Some(token),
                    build_circuit(
                        variant,
                        &model,
                        &two_token_input([0, 1, token], sampling),
                        HEAD,
                    )?,
                )?;
                add(
                    format!("{name}, {decoding}, with a list"),
                    Some(token),
                    build_circuit(variant, &model, &listed_input(token, sampling), HEAD)?,
                )?;
            }
        }
    }
    Ok(())
}

/// Returns an input whose served token is far below the model's choice, `anchor`.
fn listed_input(anchor: u32, sampling: Option<Sampling>) -> PublicInput {
    let served = ListedToken::new(
        (anchor + 1) % VOCABULARY,
        1 - lists::DIFFERENCE_LIMIT as i32,
    );
    let mut listed = SequenceLists::default();
    listed
        .choices
        .insert(0, TokenList::new(anchor, vec![served]));
    PublicInput {
        output: lists::encode(&[listed]),
        ..two_token_input([0, 1, served.id], sampling)
    }
}

/// Returns every combination of stream bits, stream shift and limb bits. They also cover every pair
/// of limb bits and product shift, and every score shift.
pub fn all_shifts() -> Vec<Shifts> {
    let streams =
        STREAM_BITS.flat_map(|bits| (0..=STREAM_BITS.end() - bits).map(move |shift| (bits, shift)));
    let product_shifts = PRODUCT_SHIFTS.map(Some).chain([None]);
    let mut all = Vec::new();
    let mut score_shifts = SCORE_SHIFTS.cycle();
    // Both lists have 15 entries. Should they differ, the shorter one is repeated.
    let count = streams.clone().count().max(product_shifts.clone().count());
    for ((stream_bits, stream_shift), product_shift) in
        streams.cycle().zip(product_shifts.cycle()).take(count)
    {
        for (limb_bits, score_shift) in LIMB_BITS.zip(&mut score_shifts) {
            all.push(Shifts {
                stream_bits,
                stream_shift,
                limb_bits,
                score_shift,
                product_shift,
                ..UNGATED
            });
        }
    }
    all
}

/// Fails if the verifier admits a value just outside the ranges that [`all_shifts`] covers.
fn check_ranges(variant: CircuitVariant) -> Result<()> {
    let values_just_outside = |range: RangeInclusive<u8>| [range.start() - 1, range.end() + 1];
    let mut out_of_range_shifts = Vec::new();
    out_of_range_shifts.extend(values_just_outside(STREAM_BITS).map(|stream_bits| Shifts {
        stream_bits,
        stream_shift: 0,
        ..UNGATED
    }));
    out_of_range_shifts.extend(STREAM_BITS.map(|bits| Shifts {
        stream_bits: bits,
        stream_shift: STREAM_BITS.end() - bits + 1,
        ..UNGATED
    }));
    out_of_range_shifts.extend(values_just_outside(LIMB_BITS).map(|limb_bits| Shifts {
        limb_bits,
        ..UNGATED
    }));
    out_of_range_shifts.extend(
        values_just_outside(ATTENTION_LIMB_BITS..=ATTENTION_LIMB_BITS).map(|bits| Shifts {
            attention_limb_bits: bits,
            ..UNGATED
        }),
    );
    out_of_range_shifts.extend(values_just_outside(SCORE_SHIFTS).map(|score_shift| Shifts {
        score_shift,
        ..UNGATED
    }));
    out_of_range_shifts.extend(values_just_outside(PRODUCT_SHIFTS).map(|shift| Shifts {
        product_shift: Some(shift),
        ..UNGATED
    }));
    match out_of_range_shifts
        .into_iter()
        .find(|&shifts| build_layer(variant, &tiny_model(shifts, 1)).is_ok())
    {
        Some(shifts) => Err(format!(
            "the verifier admits {shifts:?}, which is not exported: widen the ranges"
        )
        .into()),
        None => Ok(()),
    }
}

/// The gated product has a unique witness only because the builder limits the activation, so the
/// layer is exported at that limit. `limit` holds the previous layer's, which is usually the same.
pub fn layer_with_largest_activation(
    limit: &mut i32,
    layer: &dyn Fn(i32) -> std::result::Result<Circuit, BuildError>,
) -> Result<Circuit> {
    if let (Ok(circuit), Err(_)) = (layer(*limit), layer(*limit + 1)) {
        return Ok(circuit);
    }
    let mut admitted = 1;
    let mut refused = MAX_ACTIVATION + 1;
    while refused - admitted > 1 {
        let middle = admitted.midpoint(refused);
        if layer(middle).is_ok() {
            admitted = middle;
        } else {
            refused = middle;
        }
    }
    *limit = admitted;
    Ok(layer(admitted)?)
}

/// The ranges of a norm's sums of squares grow with the width, so the widest admitted model is
/// exported. Its embedding ends in a norm.
fn widest_embedding(variant: CircuitVariant, stream_bits: u8) -> Result<(u32, Circuit)> {
    let mut wide_model = tiny_model(
        Shifts {
            stream_bits,
            stream_shift: 0,
            ..GATED
        },
        1,
    );
    // Larger tiles, so that their number is not the limit.
    wide_model.tile_k_log = 3;
    wide_model.tile_n_log = 3;
    wide_model.ffn = 8;
    wide_model.head_dim = 16;
    wide_model.frequencies = vec![1 << 58; 8];
    // The candidates are the odd numbers below 64, times the powers of two from `2^3` to `2^16`.
    let mut widths: Vec<u32> = (3..=16)
        .flat_map(|log| (1..64).step_by(2).map(move |blocks| blocks << log))
        .collect();
    widths.sort_unstable();
    let embedding = |width| {
        wide_model.width = width;
        Some((
            width,
            build_circuit(
                variant,
                &wide_model,
                &two_token_input([0, 1, 2], None),
                EMBEDDING,
            )
            .ok()?,
        ))
    };
    Ok(widths
        .into_iter()
        .rev()
        .find_map(embedding)
        .ok_or("no width is admitted")?)
}
