//! Small tensors with known values: shapes, masks, positions and constants.

/// Maximum number of values in an array: an attention mask for 1,024 tokens.
const MAX_VALUES: usize = 1 << 20;
/// Maximum number of axes.
const MAX_RANK: usize = 8;

/// A tensor, row-major. Integers and booleans are also stored as floats, which is exact for all
/// that occur in shapes.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Array {
    pub shape: Vec<usize>,
    pub values: Vec<f64>,
    pub is_float: bool,
}

pub(super) fn element_count(shape: &[usize]) -> Option<usize> {
    let mut sizes = shape.iter();
    sizes.try_fold(1usize, |count, &size| count.checked_mul(size))
}

/// Returns the number of values of this shape, if an array may have it.
pub(super) fn small_count(shape: &[usize]) -> Option<usize> {
    let is_small = shape.len() <= MAX_RANK && shape.iter().all(|&size| size <= MAX_VALUES);
    element_count(shape).filter(|&count| is_small && count <= MAX_VALUES)
}

/// Converts integers to a shape.
pub(super) fn to_sizes(sizes: &[i64]) -> Option<Vec<usize>> {
    let converted = sizes.iter().map(|&size| usize::try_from(size).ok());
    (sizes.len() <= MAX_RANK).then(|| converted.collect())?
}

/// Resolves an index into `length` items. A negative index counts from the end.
pub(super) fn resolve_index(index: i64, length: usize) -> Option<usize> {
    let index = if index < 0 {
        index.checked_add(length.try_into().ok()?)?
    } else {
        index
    };
    usize::try_from(index).ok().filter(|&index| index < length)
}

/// Returns the shape to which two shapes broadcast.
pub(super) fn broadcast_shape(a: &[usize], b: &[usize]) -> Option<Vec<usize>> {
    let rank = a.len().max(b.len());
    let size = |shape: &[usize], axis: usize| {
        let own_axis = (axis + shape.len()).checked_sub(rank);
        own_axis.map_or(1, |axis| shape[axis])
    };
    (0..rank)
        .map(|axis| match [size(a, axis), size(b, axis)] {
            [1, size] | [size, 1] => Some(size),
            [size, other] => (size == other).then_some(size),
        })
        .collect()
}

/// Returns the result of `Reshape`, where 0 keeps a size and -1 takes what is left.
pub(super) fn reshaped(shape: &[usize], target: &[i64]) -> Option<Vec<usize>> {
    let count = element_count(shape)?;
    let size = |(axis, &size): (usize, &i64)| match size {
        0 => shape.get(axis).copied(),
        -1 => Some(1),
        _ => usize::try_from(size).ok(),
    };
    let sizes = target.iter().enumerate().map(size);
    let mut result: Vec<usize> = sizes.collect::<Option<_>>()?;
    if let Some(free) = target.iter().position(|&size| size == -1) {
        result[free] = count.checked_div(element_count(&result)?)?;
    }
    (result.len() <= MAX_RANK && element_count(&result)? == count).then_some(result)
}

impl Array {
    /// Builds an array from a function of each value's index.
    pub(crate) fn from_fn(
        shape: Vec<usize>,
        is_float: bool,
        mut value: impl FnMut(&[usize]) -> Option<f64>,
    ) -> Option<Self> {
        let count = small_count(&shape)?;
        let mut values = Vec::with_capacity(count);
        let mut index = vec![0; shape.len()];
        for _ in 0..count {
            values.push(value(&index)?);
            for (position, &size) in index.iter_mut().zip(&shape).rev() {
                *position += 1;
                if *position < size {
                    break;
                }
                *position = 0;
            }
        }
        Some(Self {
            shape,
            values,
            is_float,
        })
    }

    /// Returns a list of sizes as an array.
    pub(crate) fn from_sizes(sizes: &[usize]) -> Self {
        Self {
            shape: vec![sizes.len()],
            values: sizes.iter().map(|&size| size as f64).collect(),
            is_float: false,
        }
    }

    /// Returns the value at `index`, which may index a shape that this one broadcasts to.
    pub(crate) fn at(&self, index: &[usize]) -> Option<f64> {
        let own = &index[index.len().checked_sub(self.shape.len())?..];
        let offset = |offset: usize, (&position, &size): (&usize, &usize)| {
            offset * size + if size == 1 { 0 } else { position }
        };
        let offset = own.iter().zip(&self.shape).fold(0, offset);
        self.values.get(offset).copied()
    }

    /// Returns the same values in another shape.
    pub(crate) fn with_shape(&self, shape: Vec<usize>) -> Option<Self> {
        (small_count(&shape)? == self.values.len()).then(|| Self {
            shape,
            ..self.clone()
        })
    }

    /// Returns the only value.
    pub(crate) fn scalar(&self) -> Option<f64> {
        match *self.values {
            [value] => Some(value),
            _ => None,
        }
    }

    /// Returns the values of a short list of integers, such as a shape or a list of axes.
    pub(crate) fn integers(&self) -> Option<Vec<i64>> {
        let values = self.values.iter().map(|&value| value as i64);
        (!self.is_float && self.values.len() <= MAX_RANK).then(|| values.collect())
    }

    pub(crate) fn is_zero(&self) -> bool {
        self.values.iter().all(|&value| value == 0.0)
    }
}
