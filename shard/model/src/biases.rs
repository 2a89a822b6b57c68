//! Stores the biases of an int16 decoder among its hidden weights (weights that proofs do not
//! reveal), instead of in the public descriptor. Each bias has two digits in base `BIAS_RADIX`,
//! stored in separate matrices after the segment's other matrices.
//!
//! Integer inference gives the same result whether a bias is in the descriptor or in the weights.
//! Traces include hidden biases in the accumulators, as the circuits do.

use crate::weights::{IntegerModel, MAX_INT16_WEIGHT, Matrix, SegmentWeights};
use obelysk_protocol::circuit::descriptor::{BIAS_RADIX, Bias, Descriptor, Int16Model};

const RADIX: i32 = BIAS_RADIX.cast_signed();
const _: () = assert!(RADIX == 2 * MAX_INT16_WEIGHT + 1);

/// The hidden biases of a segment: for each projection, one value per output, possibly followed by
/// zero padding.
#[derive(Clone, Debug, Default)]
pub struct Biases([Vec<i32>; Bias::ALL.len()]);

impl Biases {
    /// Extracts the hidden biases from a segment's weights. Projections without a bias matrix get
    /// an empty list.
    #[must_use]
    pub fn from_weights(weights: &SegmentWeights) -> Self {
        Self(Bias::ALL.map(|bias| {
            weights
                .matrices
                .iter()
                .find(|m| m.name == bias.name())
                .map(decode_biases)
                .unwrap_or_default()
        }))
    }

    /// Returns one projection's hidden biases, or an empty slice if they are not hidden.
    #[must_use]
    pub fn hidden(&self, bias: Bias) -> &[i32] {
        &self.0[bias as usize]
    }

    /// Returns one projection's hidden biases if it has any, and otherwise `public`, the biases
    /// from the descriptor.
    #[must_use]
    pub fn hidden_or<'a>(&'a self, bias: Bias, public: &'a [i32]) -> &'a [i32] {
        if self.hidden(bias).is_empty() {
            public
        } else {
            self.hidden(bias)
        }
    }

    /// Returns the memory used by the biases, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.0.iter().map(|biases| size_of_val(&biases[..])).sum()
    }
}

/// Decodes a bias matrix by joining the two digits of each bias.
fn decode_biases(matrix: &Matrix) -> Vec<i32> {
    join_digits(matrix, RADIX).collect()
}

/// Returns the values of a matrix that stores two digits in base `radix` for each channel.
pub(crate) fn join_digits(matrix: &Matrix, radix: i32) -> impl Iterator<Item = i32> {
    let digit = |index: usize| {
        matrix
            .data
            .get(index)
            .zip(matrix.high.get(index))
            .map_or(0, |(&low, &high)| i32::from(low) + 256 * i32::from(high))
    };
    let value = move |i: usize| {
        // Value `i` is in row `i % outputs`. Its two digits are adjacent, low first, and each run
        // of `outputs` values takes the next two inputs.
        let index = i % matrix.outputs * matrix.inputs + 2 * (i / matrix.outputs);
        digit(index).wrapping_add(radix.wrapping_mul(digit(index + 1)))
    };
    // The count is limited by the data that is present, even if the declared dimensions are larger.
    (0..matrix
        .outputs
        .saturating_mul(matrix.inputs)
        .min(matrix.data.len())
        / 2)
        .map(value)
}

/// Encodes biases, which must be below 2^30, as a weight matrix. Missing values are zero.
#[must_use]
pub fn matrix(model: &Int16Model, bias: Bias, values: &[i32]) -> Matrix {
    // Both digits are signed and centred on zero.
    let digits = |&value: &i32| {
        let high = value.saturating_add(MAX_INT16_WEIGHT).div_euclid(RADIX);
        [value.wrapping_sub(high.wrapping_mul(RADIX)), high]
    };
    matrix_of_digits(model, bias, bias.name(), values.iter().map(digits))
}

/// Stores two digits for each output of a projection, in the layout that [`join_digits`] reads.
pub(crate) fn matrix_of_digits(
    model: &Int16Model,
    projection: Bias,
    name: &str,
    digits: impl Iterator<Item = [i32; 2]>,
) -> Matrix {
    let (inputs, outputs) = model.bias_sides(projection);
    let mut weights = vec![0i16; inputs * outputs];
    for (i, digits) in digits.enumerate().take(inputs / 2 * outputs) {
        let index = i % outputs * inputs + 2 * (i / outputs);
        [weights[index], weights[index + 1]] = digits.map(|digit| digit as i16);
    }
    Matrix::from_int16(name, inputs, outputs, &weights)
}

/// Moves the biases of a model with hidden weights from its descriptor into its weights. The
/// descriptor then reveals only which projections have a bias in some layer. Other models are left
/// unchanged.
pub fn hide(model: &mut IntegerModel) {
    let Descriptor::Int16(descriptor) = &mut model.descriptor else {
        return;
    };
    if !descriptor.hidden_weights || descriptor.hidden_biases != 0 {
        return;
    }
    let mut segment_biases = vec![Biases::default()];
    for layer in &mut descriptor.layers {
        let layer_biases = [
            &mut layer.q_bias,
            &mut layer.k_bias,
            &mut layer.o.bias,
            &mut layer.gate_bias,
            &mut layer.down.bias,
            &mut Vec::new(),
        ];
        segment_biases.push(Biases(layer_biases.map(std::mem::take)));
    }
    let mut head = Biases::default();
    head.0[Bias::Head as usize] = std::mem::take(&mut descriptor.head.bias);
    segment_biases.push(head);
    let in_any_segment = |bias: &Bias| {
        segment_biases
            .iter()
            .any(|biases| !biases.hidden(*bias).is_empty())
    };
    descriptor.hidden_biases = Bias::ALL
        .into_iter()
        .filter(in_any_segment)
        .map(Bias::bit)
        .sum();
    for (index, (weights, biases)) in model
        .weights
        .segments
        .iter_mut()
        .zip(&segment_biases)
        .enumerate()
    {
        weights.matrices.extend(
            descriptor
                .hidden_biases_of(index)
                .map(|bias| matrix(descriptor, bias, biases.hidden(bias))),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::toy::{self, Int16Toy, int16_of};

    #[test]
    fn biases_round_trip_as_two_digits_in_the_weight_range() {
        let model = toy::int16(&Int16Toy::default());
        let max_bias = (1 << 30) - 1;
        let mut values = vec![
            0,
            1,
            -1,
            MAX_INT16_WEIGHT,
            MAX_INT16_WEIGHT + 1,
            -MAX_INT16_WEIGHT,
            -MAX_INT16_WEIGHT - 1,
            1 << 15,
            RADIX,
            max_bias,
            -max_bias,
        ];
        values.resize(24, 77_777);
        let m = matrix(int16_of(&model), Bias::Gate, &values);
        let mut digits = Vec::new();
        m.widen(0..m.outputs, &mut digits);
        assert!(
            digits
                .iter()
                .all(|&digit| i32::from(digit).abs() <= MAX_INT16_WEIGHT)
        );
        // Three blocks of eight outputs, and a fourth that pads the tile.
        values.resize(32, 0);
        assert_eq!(((m.inputs, m.outputs), decode_biases(&m)), ((8, 8), values));
    }
}
