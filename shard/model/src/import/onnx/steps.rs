//! Defines every intermediate value of a BERT encoder, and which operator leads from one to the
//! next. An operator fits only if its inputs, attributes and constants are exactly those of a step.

use super::array::{Array, broadcast_shape, reshaped, resolve_index};
use super::constants;
use super::proto::{Attribute, FLOAT, Node};
use std::f64::consts::FRAC_1_SQRT_2;
use std::rc::Rc;

/// Relative difference up to which a constant counts as equal: a few roundings to 32 bits.
const TOLERANCE: f64 = 1e-6;
/// The order of the axes batch, token, head and channel directly after splitting into heads.
const BY_TOKEN: Axes = [0, 1, 2, 3];
/// Their order in queries and values.
const BY_HEAD: Axes = [0, 2, 1, 3];
/// Their order in keys that are ready to be multiplied.
const BY_HEAD_TRANSPOSED: Axes = [0, 2, 3, 1];

type Axes = [usize; 4];

/// The index of a step.
pub(super) type StepId = usize;

/// A stored vector or matrix, as an operator sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Weight {
    /// Index into the graph's tensors.
    pub tensor: usize,
    /// Whether the graph transposes the stored matrix first.
    pub transposed: bool,
    /// Number of rows, or `None` for a vector.
    pub rows: Option<usize>,
    pub columns: usize,
}

/// An input of an operator.
pub(super) enum Operand {
    Step(StepId),
    Weight(Weight),
    Known(Rc<Array>),
}

/// The tables whose rows have been added up so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Tables {
    pub word: Option<Weight>,
    pub position: Option<Weight>,
    pub token_type: Option<Weight>,
}

/// A layer normalisation of `input`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Norm {
    pub input: StepId,
    pub eps: f32,
    pub gain: Weight,
    pub bias: Weight,
}

/// `input` times `matrix`, plus `bias`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Linear {
    pub input: StepId,
    pub matrix: Weight,
    pub bias: Weight,
}

/// Self-attention, before its output projection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Attention {
    pub query: Linear,
    pub key: Linear,
    pub value: Linear,
    pub heads: usize,
}

/// A projection that is split into heads.
#[derive(Clone, Copy, Debug)]
pub(super) struct Heads {
    linear: Linear,
    count: usize,
    axes: Axes,
    scale: f64,
}

/// Products of queries and keys.
#[derive(Clone, Copy, Debug)]
pub(super) struct Scores {
    query: Linear,
    key: Linear,
    heads: usize,
    scale: f64,
}

/// An intermediate value. A lone [`StepId`] is the `x` of the formula.
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    TokenIds,
    /// A sum of table rows. Rows of positions may lack the batch axis.
    Embedding {
        tables: Tables,
        width: usize,
        has_batch: bool,
    },
    /// `mean(x)`.
    Mean(StepId),
    /// `x - mean(x)`.
    Centred(StepId),
    /// `(x - mean(x))^2`.
    Squared(StepId),
    /// `var(x)`.
    Variance(StepId),
    /// `var(x) + eps`.
    PaddedVariance(StepId, f32),
    /// `sqrt(var(x) + eps)`.
    Deviation(StepId, f32),
    /// `(x - mean(x)) / sqrt(var(x) + eps)`.
    Standardised(StepId, f32),
    /// The same, times a gain.
    Gained(StepId, f32, Weight),
    Norm(Norm),
    /// `x` times a matrix.
    Product(StepId, Weight),
    Linear(Linear),
    Heads(Heads),
    /// The same without the batch axis, which was the first.
    UnbatchedHeads(Heads),
    Scores(Scores),
    Probabilities(Scores),
    /// Whether each probability is NaN. None is, because no token is masked.
    NanProbabilities(Scores),
    /// The weighted sums of the values, still split into heads.
    Context(Attention, Axes),
    Attention(Attention),
    /// The layer's input plus the projected attention.
    AttentionSum {
        attention: Attention,
        output: Linear,
    },
    /// `x / sqrt(2)`.
    ErfArgument(StepId),
    /// `erf(x / sqrt(2))`.
    Erf(StepId),
    /// `factor * x^with_input * (1 + erf(x / sqrt(2)))^with_erf`. With both, and a factor of one
    /// half, this is GELU.
    GeluFactors {
        input: StepId,
        factor: f64,
        with_input: bool,
        with_erf: bool,
    },
    /// The block's input plus the feed-forward output.
    FeedForwardSum {
        up: Linear,
        down: Linear,
    },
}

/// The steps that a graph has taken so far.
pub(super) struct Steps {
    /// Each step with its number of channels, which is 1 for statistics.
    list: Vec<(Step, usize)>,
    tokens: usize,
    opset: u64,
}

fn is_close(value: f64, expected: f64) -> bool {
    (value / expected - 1.0).abs() <= TOLERANCE
}

/// Returns the value of a scalar that can be broadcast without adding axes to an activation.
fn scalar(array: &Array) -> Option<f64> {
    array.scalar().filter(|_| array.shape.len() <= 3)
}

impl Steps {
    pub(crate) fn new(tokens: usize, opset: u64) -> Self {
        Self {
            list: Vec::new(),
            tokens,
            opset,
        }
    }

    pub(crate) fn get(&self, id: StepId) -> Step {
        self.list[id].0
    }

    fn width(&self, id: StepId) -> usize {
        self.list[id].1
    }

    pub(crate) fn push(&mut self, step: Step) -> StepId {
        let width = match step {
            Step::TokenIds
            | Step::Mean(_)
            | Step::Variance(_)
            | Step::PaddedVariance(..)
            | Step::Deviation(..) => 1,
            Step::Embedding { width, .. } => width,
            Step::Centred(input)
            | Step::Squared(input)
            | Step::Standardised(input, _)
            | Step::Gained(input, ..)
            | Step::Norm(Norm { input, .. })
            | Step::ErfArgument(input)
            | Step::Erf(input)
            | Step::GeluFactors { input, .. } => self.width(input),
            Step::Product(_, matrix) => matrix.columns,
            Step::Linear(linear)
            | Step::Heads(Heads { linear, .. })
            | Step::UnbatchedHeads(Heads { linear, .. })
            | Step::Context(Attention { value: linear, .. }, _)
            | Step::Attention(Attention { value: linear, .. })
            | Step::AttentionSum { output: linear, .. }
            | Step::FeedForwardSum { down: linear, .. } => linear.matrix.columns,
            Step::Scores(_) | Step::Probabilities(_) | Step::NanProbabilities(_) => self.tokens,
        };
        self.list.push((step, width));
        self.list.len() - 1
    }

    /// Returns the shape that the step has in the graph.
    pub(crate) fn shape(&self, id: StepId) -> Vec<usize> {
        let tokens = self.tokens;
        let width = self.width(id);
        let split = |heads: usize, axes: Axes| {
            let sizes = [1, tokens, heads, width / heads];
            axes.map(|axis| sizes[axis]).to_vec()
        };
        match self.get(id) {
            Step::TokenIds => vec![1, tokens],
            Step::Embedding {
                has_batch: false, ..
            } => vec![tokens, width],
            Step::Heads(heads) => split(heads.count, heads.axes),
            Step::UnbatchedHeads(heads) => split(heads.count, heads.axes).split_off(1),
            Step::Context(attention, axes) => split(attention.heads, axes),
            Step::Scores(scores) | Step::Probabilities(scores) | Step::NanProbabilities(scores) => {
                vec![1, scores.heads, tokens, tokens]
            }
            _ => vec![1, tokens, width],
        }
    }

    /// Returns the step that `node` takes, or `None` if it does not fit.
    pub(crate) fn apply(&mut self, node: &Node, operands: &[Operand]) -> Option<StepId> {
        use Operand::{Known, Step as Id, Weight as Stored};
        let step = match (node.operator.as_str(), operands) {
            ("Cast", &[Id(x)]) => {
                let is_float = !matches!(self.get(x), Step::TokenIds | Step::NanProbabilities(_));
                return (is_float && node.integer_or("to", 0)? == FLOAT).then_some(x);
            }
            ("Gather", [Stored(table), indices]) if node.integer_or("axis", 0)? == 0 => {
                self.look_up(*table, indices)?
            }
            ("Add", [a, b]) => self.add(a, b).or_else(|| self.add(b, a))?,
            ("Mul", [a, b]) => self.multiply(a, b).or_else(|| self.multiply(b, a))?,
            ("Div", [Id(x), Known(divisor)]) => self.scale(*x, 1.0 / scalar(divisor)?)?,
            ("MatMul", [Id(x), Stored(matrix)]) => self.project(*x, *matrix)?,
            ("MatMul", &[Id(a), Id(b)]) => self.multiply_heads(a, b)?,
            ("Reshape", [Id(x), Known(target)]) => self.reshape(node, *x, target)?,
            ("Transpose", &[Id(x)]) => self.transpose(x, node.integers("perm")?)?,
            ("Attention", [Id(query), Id(key), Id(value), mask @ ..]) => {
                self.attend(node, [*query, *key, *value], mask)?
            }
            ("Softmax", &[Id(x)]) => self.softmax(node, x)?,
            ("IsNaN", &[Id(x)]) => match self.get(x) {
                Step::Probabilities(scores) => Step::NanProbabilities(scores),
                _ => return None,
            },
            ("Where", [Id(condition), Known(fill), Id(x)]) => {
                let is_false = matches!(self.get(*condition), Step::NanProbabilities(_));
                let keeps_shape = self.shape(*condition) == self.shape(*x);
                return (is_false && keeps_shape && scalar(fill).is_some()).then_some(*x);
            }
            ("Erf" | "Gelu", &[Id(x)]) => self.activate(node, x)?,
            _ => self.normalise(node, operands)?,
        };
        Some(self.push(step))
    }

    fn look_up(&self, table: Weight, indices: &Operand) -> Option<Step> {
        let rows = table.rows?;
        let mut tables = Tables::default();
        let mut has_batch = true;
        match indices {
            &Operand::Step(ids) if matches!(self.get(ids), Step::TokenIds) => {
                tables.word = Some(table);
            }
            Operand::Known(indices) if indices.values.len() == self.tokens => {
                has_batch = indices.shape == [1, self.tokens];
                let mut values = indices.values.iter().enumerate();
                if !has_batch && indices.shape.len() != 1 {
                    return None;
                } else if indices.is_zero() {
                    tables.token_type = Some(table);
                } else if self.tokens <= rows && values.all(|(i, &value)| value == i as f64) {
                    tables.position = Some(table);
                } else {
                    return None;
                }
            }
            _ => return None,
        }
        Some(Step::Embedding {
            tables,
            width: table.columns,
            has_batch,
        })
    }

    /// Returns whether `weight` has one value for each channel of `x`.
    fn is_vector_for(&self, weight: Weight, x: StepId) -> bool {
        weight.rows.is_none() && weight.columns == self.width(x)
    }

    fn add(&self, a: &Operand, b: &Operand) -> Option<Step> {
        let &Operand::Step(x) = a else {
            return None;
        };
        match (self.get(x), b) {
            (Step::Gained(input, eps, gain), &Operand::Weight(bias)) => {
                let norm = Norm {
                    input,
                    eps,
                    gain,
                    bias,
                };
                self.is_vector_for(bias, x).then_some(Step::Norm(norm))
            }
            (Step::Product(input, matrix), &Operand::Weight(bias)) => {
                let linear = Linear {
                    input,
                    matrix,
                    bias,
                };
                self.is_vector_for(bias, x).then_some(Step::Linear(linear))
            }
            (Step::Variance(input), Operand::Known(eps)) => {
                Some(Step::PaddedVariance(input, scalar(eps)? as f32))
            }
            (Step::Erf(input), Operand::Known(one)) if scalar(one)? == 1.0 => {
                Some(Step::GeluFactors {
                    input,
                    factor: 1.0,
                    with_input: false,
                    with_erf: true,
                })
            }
            // Without padding, the mask of an encoder hides nothing. That of a decoder does.
            (scores @ Step::Scores(_), Operand::Known(mask)) => {
                let shape = self.shape(x);
                let keeps_shape = broadcast_shape(&shape, &mask.shape)? == shape;
                (keeps_shape && mask.is_zero()).then_some(scores)
            }
            (_, &Operand::Step(y)) if self.width(x) == self.width(y) => self.add_steps(x, y),
            _ => None,
        }
    }

    fn add_steps(&self, x: StepId, y: StepId) -> Option<Step> {
        match (self.get(x), self.get(y)) {
            (
                Step::Embedding {
                    tables: a,
                    width,
                    has_batch,
                },
                Step::Embedding {
                    tables: b,
                    has_batch: other_has_batch,
                    ..
                },
            ) => {
                let once =
                    |a: Option<Weight>, b: Option<Weight>| a.and(b).is_none().then(|| a.or(b));
                let tables = Tables {
                    word: once(a.word, b.word)?,
                    position: once(a.position, b.position)?,
                    token_type: once(a.token_type, b.token_type)?,
                };
                let has_batch = has_batch || other_has_batch;
                Some(Step::Embedding {
                    tables,
                    width,
                    has_batch,
                })
            }
            // `y` must be the input of the branch that ends in `x`.
            (Step::Linear(last), Step::Norm(_)) => match self.get(last.input) {
                Step::Attention(attention) if attention.query.input == y => {
                    Some(Step::AttentionSum {
                        attention,
                        output: last,
                    })
                }
                _ => {
                    let up = self.gelu_input(last.input).filter(|up| up.input == y)?;
                    Some(Step::FeedForwardSum { up, down: last })
                }
            },
            _ => None,
        }
    }

    fn multiply(&self, a: &Operand, b: &Operand) -> Option<Step> {
        let &Operand::Step(x) = a else {
            return None;
        };
        match (self.get(x), b) {
            (_, Operand::Known(factor)) => self.scale(x, scalar(factor)?),
            (Step::Standardised(input, eps), &Operand::Weight(gain)) => {
                let gained = Step::Gained(input, eps, gain);
                self.is_vector_for(gain, x).then_some(gained)
            }
            (Step::Centred(input), &Operand::Step(y)) if x == y => Some(Step::Squared(input)),
            (
                Step::GeluFactors {
                    input,
                    factor,
                    with_input: false,
                    ..
                },
                &Operand::Step(y),
            ) => {
                let other_factor = match self.get(y) {
                    _ if y == input => 1.0,
                    Step::GeluFactors {
                        input: other,
                        factor,
                        with_erf: false,
                        ..
                    } if other == input => factor,
                    _ => return None,
                };
                Some(Step::GeluFactors {
                    input,
                    factor: factor * other_factor,
                    with_input: true,
                    with_erf: true,
                })
            }
            _ => None,
        }
    }

    fn scale(&self, x: StepId, by: f64) -> Option<Step> {
        Some(match self.get(x) {
            Step::Heads(heads) => Step::Heads(Heads {
                scale: heads.scale * by,
                ..heads
            }),
            Step::Scores(scores) => Step::Scores(Scores {
                scale: scores.scale * by,
                ..scores
            }),
            Step::Linear(_) if self.is_up_projection(x) && is_close(by, FRAC_1_SQRT_2) => {
                Step::ErfArgument(x)
            }
            Step::Linear(_) if self.is_up_projection(x) && by == 0.5 => Step::GeluFactors {
                input: x,
                factor: by,
                with_input: true,
                with_erf: false,
            },
            Step::GeluFactors {
                input,
                factor: 1.0,
                with_input,
                with_erf,
            } if by == 0.5 => Step::GeluFactors {
                input,
                factor: by,
                with_input,
                with_erf,
            },
            _ => return None,
        })
    }

    /// Returns whether `x` is the normalised result of an attention block.
    fn follows_attention(&self, x: StepId) -> bool {
        matches!(self.get(x), Step::Norm(norm) if matches!(self.get(norm.input), Step::AttentionSum { .. }))
    }

    /// Returns whether `x` is the first projection of a feed-forward block.
    fn is_up_projection(&self, x: StepId) -> bool {
        matches!(self.get(x), Step::Linear(linear) if self.follows_attention(linear.input))
    }

    /// If `x` is a complete GELU, returns the projection that it is applied to.
    fn gelu_input(&self, x: StepId) -> Option<Linear> {
        let Step::GeluFactors {
            input,
            factor: 0.5,
            with_input: true,
            with_erf: true,
        } = self.get(x)
        else {
            return None;
        };
        match self.get(input) {
            Step::Linear(up) => Some(up),
            _ => None,
        }
    }

    fn activate(&self, node: &Node, x: StepId) -> Option<Step> {
        let is_exact = match node.attribute("approximate") {
            Some(Attribute::String(kind)) => kind == "none",
            other => other.is_none(),
        };
        match (node.operator.as_str(), self.get(x)) {
            ("Erf", Step::ErfArgument(input)) => Some(Step::Erf(input)),
            ("Gelu", _) if is_exact && self.is_up_projection(x) => Some(Step::GeluFactors {
                input: x,
                factor: 0.5,
                with_input: true,
                with_erf: true,
            }),
            _ => None,
        }
    }

    fn project(&self, x: StepId, matrix: Weight) -> Option<Step> {
        let is_complete = matches!(self.get(x), Step::Norm(_) | Step::Attention(_))
            || self.gelu_input(x).is_some();
        (is_complete && matrix.rows? == self.width(x)).then_some(Step::Product(x, matrix))
    }

    fn reshape(&self, node: &Node, x: StepId, target: &Array) -> Option<Step> {
        if node.integer_or("allowzero", 0)? != 0 && constants::has_zero(target) {
            return None;
        }
        let before = self.shape(x);
        let shape = reshaped(&before, &target.integers()?)?;
        match self.get(x) {
            context @ Step::Context(..) if shape == before => return Some(context),
            Step::Heads(heads) if heads.axes[0] == 0 && shape == before[1..] => {
                return Some(Step::UnbatchedHeads(heads));
            }
            Step::UnbatchedHeads(heads) if shape.strip_prefix(&[1]) == Some(&before[..]) => {
                return Some(Step::Heads(heads));
            }
            _ => {}
        }
        if !shape.starts_with(&[1, self.tokens]) {
            return None;
        }
        match (self.get(x), &shape[2..]) {
            (Step::Linear(linear), &[count, _]) => {
                let starts_layer = matches!(self.get(linear.input), Step::Norm(_))
                    && !self.follows_attention(linear.input);
                let heads = Heads {
                    linear,
                    count,
                    axes: BY_TOKEN,
                    scale: 1.0,
                };
                (starts_layer && self.width(x) == self.width(linear.input))
                    .then_some(Step::Heads(heads))
            }
            (Step::Context(attention, BY_TOKEN), [_]) => Some(Step::Attention(attention)),
            _ => None,
        }
    }

    fn transpose(&self, x: StepId, permutation: &[i64]) -> Option<Step> {
        if let (Step::UnbatchedHeads(mut heads), [0, 2, 1]) = (self.get(x), permutation) {
            heads.axes.swap(2, 3);
            return Some(Step::UnbatchedHeads(heads));
        }
        let permutation: [i64; 4] = permutation.try_into().ok()?;
        if !(0..4).all(|axis| permutation.contains(&axis)) {
            return None;
        }
        let permute = |axes: Axes| permutation.map(|axis| axes[axis as usize]);
        match self.get(x) {
            Step::Heads(heads) => Some(Step::Heads(Heads {
                axes: permute(heads.axes),
                ..heads
            })),
            Step::Context(attention, axes) => Some(Step::Context(attention, permute(axes))),
            _ => None,
        }
    }

    fn multiply_heads(&self, a: StepId, b: StepId) -> Option<Step> {
        let Step::Heads(right) = self.get(b) else {
            return None;
        };
        let pairs_with = |linear: Linear, heads: usize| {
            linear.input == right.linear.input && heads == right.count
        };
        match (self.get(a), right.axes) {
            (Step::Heads(query @ Heads { axes: BY_HEAD, .. }), BY_HEAD_TRANSPOSED) => {
                pairs_with(query.linear, query.count).then_some(Step::Scores(Scores {
                    query: query.linear,
                    key: right.linear,
                    heads: query.count,
                    scale: query.scale * right.scale,
                }))
            }
            (Step::Probabilities(scores), BY_HEAD) if right.scale == 1.0 => {
                let attention = Attention {
                    query: scores.query,
                    key: scores.key,
                    value: right.linear,
                    heads: scores.heads,
                };
                pairs_with(scores.query, scores.heads).then_some(Step::Context(attention, BY_HEAD))
            }
            _ => None,
        }
    }

    /// Takes all steps of attention at once, as the operator of set 23 does.
    fn attend(&self, node: &Node, inputs: [StepId; 3], mask: &[Operand]) -> Option<Step> {
        let [Step::Heads(query), Step::Heads(key), Step::Heads(value)] =
            inputs.map(|x| self.get(x))
        else {
            return None;
        };
        let heads = query.count;
        let is_plain = |part: &Heads| {
            part.axes == BY_HEAD
                && part.scale == 1.0
                && part.count == heads
                && part.linear.input == query.linear.input
        };
        let scale = 1.0 / ((query.linear.matrix.columns / heads) as f64).sqrt();
        let is_neutral = |(name, attribute): &(String, Attribute)| match (name.as_str(), attribute)
        {
            ("is_causal" | "qk_matmul_output_mode", Attribute::Integer(0))
            | ("softcap", Attribute::Float(0.0)) => true,
            ("scale", &Attribute::Float(found)) => is_close(found.into(), scale),
            ("q_num_heads" | "kv_num_heads", &Attribute::Integer(found)) => found == heads as i64,
            _ => false,
        };
        let hides_nothing = match mask {
            [] => true,
            [Operand::Known(mask)] => {
                let shape = [1, heads, self.tokens, self.tokens];
                // A float mask is added to the scores, and any other says which keys are visible.
                let neutral = f64::from(!mask.is_float);
                broadcast_shape(&shape, &mask.shape)? == shape
                    && mask.shape.last() == Some(&self.tokens)
                    && mask.values.iter().all(|&entry| entry == neutral)
            }
            _ => false,
        };
        let attention = Attention {
            query: query.linear,
            key: key.linear,
            value: value.linear,
            heads,
        };
        (hides_nothing
            && [query, key, value].iter().all(is_plain)
            && node.attributes.iter().all(is_neutral))
        .then_some(Step::Context(attention, BY_HEAD))
    }

    fn softmax(&self, node: &Node, x: StepId) -> Option<Step> {
        let Step::Scores(scores) = self.get(x) else {
            return None;
        };
        let default_axis = if self.opset < 13 { 1 } else { -1 };
        let axis = resolve_index(node.integer_or("axis", default_axis)?, 4)?;
        let head_dim = scores.query.matrix.columns / scores.heads;
        let is_scaled = is_close(scores.scale, 1.0 / (head_dim as f64).sqrt());
        (axis == 3 && is_scaled).then_some(Step::Probabilities(scores))
    }

    /// Returns whether BERT normalises `x`.
    fn is_norm_input(&self, x: StepId) -> bool {
        match self.get(x) {
            Step::Embedding { tables, .. } => tables
                .word
                .and(tables.position)
                .and(tables.token_type)
                .is_some(),
            Step::AttentionSum { .. } | Step::FeedForwardSum { .. } => true,
            _ => false,
        }
    }

    /// Takes a step of a layer normalisation, or all of it.
    fn normalise(&self, node: &Node, operands: &[Operand]) -> Option<Step> {
        let (&Operand::Step(x), rest) = operands.split_first()? else {
            return None;
        };
        let is_channel_axis = |axis: i64| resolve_index(axis, 3) == Some(2);
        let averages_channels = || {
            let axes = match rest {
                [] => constants::axes(node, &[]),
                [Operand::Known(axes)] => axes.integers(),
                _ => None,
            };
            matches!(axes.as_deref(), Some(&[axis]) if is_channel_axis(axis))
                && node.integer_or("keepdims", 1) == Some(1)
        };
        Some(match (node.operator.as_str(), self.get(x), rest) {
            ("ReduceMean", Step::Squared(input), _) if averages_channels() => Step::Variance(input),
            ("ReduceMean", ..) if self.is_norm_input(x) && averages_channels() => Step::Mean(x),
            ("Sub", _, &[Operand::Step(y)]) if matches!(self.get(y), Step::Mean(of) if of == x) => {
                Step::Centred(x)
            }
            ("Pow", Step::Centred(input), [Operand::Known(power)]) if scalar(power)? == 2.0 => {
                Step::Squared(input)
            }
            ("Sqrt", Step::PaddedVariance(input, eps), []) => Step::Deviation(input, eps),
            ("Div", Step::Centred(input), &[Operand::Step(y)]) => match self.get(y) {
                Step::Deviation(of, eps) if of == input => Step::Standardised(input, eps),
                _ => return None,
            },
            ("LayerNormalization", _, &[Operand::Weight(gain), Operand::Weight(bias)])
                if self.is_norm_input(x)
                    && is_channel_axis(node.integer_or("axis", -1)?)
                    && self.is_vector_for(gain, x)
                    && self.is_vector_for(bias, x) =>
            {
                let eps = match node.attribute("epsilon") {
                    None => 1e-5,
                    Some(&Attribute::Float(eps)) => eps,
                    Some(_) => return None,
                };
                Step::Norm(Norm {
                    input: x,
                    eps,
                    gain,
                    bias,
                })
            }
            _ => return None,
        })
    }
}
