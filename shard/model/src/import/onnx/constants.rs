//! Evaluates operators whose inputs are all known. Exported graphs use them to compute shapes,
//! positions and attention masks from the number of tokens.
//!
//! Every function returns `None` for an operator or an argument that it does not support.

use super::array::{Array, broadcast_shape, element_count, reshaped, resolve_index, to_sizes};
use super::proto::{BOOL, FLOAT, INT32, INT64, Node};

/// Computes the output of `node`.
pub(super) fn evaluate(node: &Node, inputs: &[&Array]) -> Option<Array> {
    match (node.operator.as_str(), inputs) {
        ("Cast", [x]) => cast(x, node.integer_or("to", 0)?),
        ("Sqrt", [x]) => combine(&[x], true, |v| v[0].sqrt()),
        ("Neg", [x]) => combine(&[x], x.is_float, |v| -v[0]),
        ("Not", [x]) => combine(&[x], false, |v| (v[0] == 0.0).into()),
        ("Add", [x, _]) => combine(inputs, x.is_float, |v| v[0] + v[1]),
        ("Sub", [x, _]) => combine(inputs, x.is_float, |v| v[0] - v[1]),
        ("Mul", [x, _]) => combine(inputs, x.is_float, |v| v[0] * v[1]),
        ("Div", [x, _]) => combine(inputs, x.is_float, |v| v[0] / v[1]),
        ("Max", [x, _]) => combine(inputs, x.is_float, |v| v[0].max(v[1])),
        ("Min", [x, _]) => combine(inputs, x.is_float, |v| v[0].min(v[1])),
        ("Equal", [_, _]) => combine(inputs, false, |v| (v[0] == v[1]).into()),
        ("GreaterOrEqual", [_, _]) => combine(inputs, false, |v| (v[0] >= v[1]).into()),
        ("And", [_, _]) => combine(inputs, false, |v| v[0] * v[1]),
        ("Where", [_, x, _]) => combine(
            inputs,
            x.is_float,
            |v| if v[0] == 0.0 { v[2] } else { v[1] },
        ),
        ("Expand", [x, shape]) => {
            let shape = broadcast_shape(&x.shape, &to_sizes(&shape.integers()?)?)?;
            Array::from_fn(shape, x.is_float, |index| x.at(index))
        }
        ("Reshape", [x, target]) if node.integer_or("allowzero", 0)? == 0 || !has_zero(target) => {
            x.with_shape(reshaped(&x.shape, &target.integers()?)?)
        }
        ("Flatten", [x]) => {
            let axis = usize::try_from(node.integer_or("axis", 1)?).ok()?;
            let (outer, inner) = x.shape.split_at_checked(axis)?;

            x.with_shape(vec![element_count(outer)?, element_count(inner)?])
        }
        ("Unsqueeze", [x, rest @ ..]) => unsqueeze(x, &axes(node, rest)?),
        ("Squeeze", [x]) if node.attribute("axes").is_none() => {
            x.with_shape(x.shape.iter().copied().filter(|&size| size != 1).collect())
        }
        ("Squeeze", [x, rest @ ..]) => squeeze(x, &axes(node, rest)?),
        ("Concat", [_, ..]) => concat(inputs, node.integer_or("axis", 0)?),
        ("Gather", [x, indices]) => gather(x, indices, node.integer_or("axis", 0)?),
        ("GatherElements", [x, indices]) => {
            gather_elements(x, indices, node.integer_or("axis", 0)?)
        }
        ("GatherND", [x, indices]) if node.integer_or("batch_dims", 0)? == 0 => {
            gather_nd(x, indices)
        }
        ("Slice", [x, starts, ends, rest @ ..]) => slice(x, starts, ends, rest),
        ("Range", [start, limit, step]) => range(start, limit.scalar()?, step.scalar()?),
        _ => None,
    }
}

/// Returns whether a target shape contains 0, whose meaning depends on `allowzero`.
pub(super) fn has_zero(target: &Array) -> bool {
    target.values.contains(&0.0)
}

/// Returns the axes, which are an attribute in older operator sets and an input in newer ones.
pub(super) fn axes(node: &Node, further_inputs: &[&Array]) -> Option<Vec<i64>> {
    match further_inputs {
        [] => node.integers("axes").map(<[i64]>::to_vec),
        [axes] => axes.integers(),
        _ => None,
    }
}

/// Applies `function` to the broadcast inputs, of which there are at most three.
fn combine(inputs: &[&Array], is_float: bool, function: fn([f64; 3]) -> f64) -> Option<Array> {
    let mut shapes = inputs.iter().map(|input| &input.shape);
    let shape = shapes.try_fold(Vec::new(), |shape, other| broadcast_shape(&shape, other))?;
    Array::from_fn(shape, is_float, |index| {
        let mut arguments = [0.0; 3];
        for (argument, input) in arguments.iter_mut().zip(inputs) {
            *argument = input.at(index)?;
        }
        let value = function(arguments);
        Some(if is_float {
            f64::from(value as f32)
        } else {
            value.trunc()
        })
    })
}

fn cast(x: &Array, data_type: i64) -> Option<Array> {
    match data_type {
        FLOAT => combine(&[x], true, |v| v[0]),
        INT32 => combine(&[x], false, |v| f64::from(v[0] as i64 as i32)),
        INT64 => combine(&[x], false, |v| v[0]),
        BOOL => combine(&[x], false, |v| (v[0] != 0.0).into()),
        _ => None,
    }
}

/// Resolves axes of a tensor of this rank, and returns them in ascending order.
fn sorted_axes(axes: &[i64], rank: usize) -> Option<Vec<usize>> {
    let resolved = axes.iter().map(|&axis| resolve_index(axis, rank));
    let mut resolved: Vec<usize> = resolved.collect::<Option<_>>()?;
    resolved.sort_unstable();
    resolved.is_sorted_by(|a, b| a < b).then_some(resolved)
}

fn unsqueeze(x: &Array, axes: &[i64]) -> Option<Array> {
    let mut shape = x.shape.clone();
    for axis in sorted_axes(axes, shape.len() + axes.len())? {
        shape.insert(axis, 1);
    }
    x.with_shape(shape)
}

fn squeeze(x: &Array, axes: &[i64]) -> Option<Array> {
    let mut shape = x.shape.clone();
    for axis in sorted_axes(axes, shape.len())?.into_iter().rev() {
        shape.remove(axis);
    }
    x.with_shape(shape)
}

fn concat(inputs: &[&Array], axis: i64) -> Option<Array> {
    let first = inputs.first()?;
    let axis = resolve_index(axis, first.shape.len())?;
    let mut shape = first.shape.clone();
    let mut length = 0usize;
    for input in inputs {
        shape[axis] = *input.shape.get(axis)?;
        length = length
            .checked_add(shape[axis])
            .filter(|_| input.shape == shape)?;
    }
    shape[axis] = length;
    Array::from_fn(shape, first.is_float, |index| {
        let mut index = index.to_vec();
        for input in inputs {
            match index[axis].checked_sub(input.shape[axis]) {
                Some(rest) => index[axis] = rest,
                None => return input.at(&index),
            }
        }
        None
    })
}

fn gather_elements(x: &Array, indices: &Array, axis: i64) -> Option<Array> {
    let axis =
        resolve_index(axis, x.shape.len()).filter(|_| x.shape.len() == indices.shape.len())?;
    Array::from_fn(indices.shape.clone(), x.is_float, |index| {
        let mut source = index.to_vec();
        source[axis] = resolve_index(indices.at(index)? as i64, x.shape[axis])?;
        let is_inside = source.iter().zip(&x.shape).all(|(at, size)| at < size);
        x.at(&source).filter(|_| is_inside)
    })
}

/// Gathers single elements, whose coordinates are along the last axis of `indices`.
fn gather_nd(x: &Array, indices: &Array) -> Option<Array> {
    let shape = indices.shape.strip_suffix(&[x.shape.len()])?;
    Array::from_fn(shape.to_vec(), x.is_float, |index| {
        let coordinate = |(axis, &size): (usize, &usize)| {
            resolve_index(indices.at(&[index, &[axis]].concat())? as i64, size)
        };
        let source: Option<Vec<usize>> = x.shape.iter().enumerate().map(coordinate).collect();
        x.at(&source?)
    })
}

fn gather(x: &Array, indices: &Array, axis: i64) -> Option<Array> {
    let axis = resolve_index(axis, x.shape.len())?;
    let end = axis + indices.shape.len();
    let shape = [&x.shape[..axis], &indices.shape, &x.shape[axis + 1..]].concat();
    Array::from_fn(shape, x.is_float, |index| {
        let position = resolve_index(indices.at(&index[axis..end])? as i64, x.shape[axis])?;
        x.at(&[&index[..axis], &[position], &index[end..]].concat())
    })
}

/// Slices with a step of 1. `rest` holds the optional axes and steps.
fn slice(x: &Array, starts: &Array, ends: &Array, rest: &[&Array]) -> Option<Array> {
    let starts = starts.integers()?;
    let ends = ends.integers()?;
    let axes = match rest.first() {
        Some(axes) => axes.integers()?,
        None => (0..).take(starts.len()).collect(),
    };
    let has_step = |steps: &&Array| steps.values.iter().any(|&step| step != 1.0);
    if rest.get(1).is_some_and(has_step) || [ends.len(), axes.len()] != [starts.len(); 2] {
        return None;
    }
    let mut shape = x.shape.clone();
    let mut offsets = vec![0; shape.len()];
    for ((start, end), axis) in starts.into_iter().zip(ends).zip(axes) {
        let axis = resolve_index(axis, shape.len())?;
        let length = x.shape[axis] as i64;
        let clamp = |at: i64| (if at < 0 { at + length } else { at }).clamp(0, length) as usize;
        offsets[axis] = clamp(start);
        shape[axis] = clamp(end).saturating_sub(clamp(start));
    }
    let mut source = offsets.clone();
    Array::from_fn(shape, x.is_float, |index| {
        for ((source, position), offset) in source.iter_mut().zip(index).zip(&offsets) {
            *source = position + offset;
        }
        x.at(&source)
    })
}

fn range(start: &Array, limit: f64, step: f64) -> Option<Array> {
    let first = start.scalar()?;
    let count = ((limit - first) / step).ceil() as usize;
    Array::from_fn(vec![count], start.is_float, |index| {
        Some(first + index[0] as f64 * step)
    })
}
