//! Runs an ONNX graph symbolically, for one unpadded text of a given length.
//!
//! Values that depend only on the length are computed. Values that depend on the tokens must be
//! steps of a BERT encoder, as [`super::steps`] defines them. The run stops at the first operator
//! that is neither. Names of nodes and weights play no part.

use super::array::{Array, to_sizes};
use super::constants;
use super::proto::{Attribute, FLOAT, Graph, Node};
use super::steps::{Operand, Step, StepId, Steps, Weight};
use super::storage::{self, Storage};
use crate::import::error::quote;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// Maximum number of known values that one run computes or reads.
const MAX_COMPUTED_VALUES: usize = 1 << 24;
/// Maximum number of inputs of an operator. A `Concat` has one for each axis.
const MAX_INPUTS: usize = 8;

/// The value of a name in the graph.
#[derive(Clone)]
enum Value {
    /// A tensor in the file, which may be a weight or a constant.
    Stored {
        tensor: usize,
        transposed: bool,
    },
    Known(Rc<Array>),
    Step(StepId),
}

/// Why a graph is not a supported model.
pub(super) type Refusal = String;

/// Runs `graph` for a text of `tokens` tokens. Returns the steps, and the one that is its first
/// output.
pub(super) fn run(
    graph: &Graph,
    storage: &Storage,
    tokens: usize,
) -> Result<(Steps, StepId), Refusal> {
    let mut trace = Trace {
        graph,
        storage,
        steps: Steps::new(tokens, graph.opset),
        values: BTreeMap::new(),
        values_left: MAX_COMPUTED_VALUES,
    };
    trace.bind_inputs(tokens);
    let output = graph.outputs.first().map_or("", String::as_str);
    for node in needed_nodes(graph, output) {
        let (Some(value), Some(name)) = (trace.apply(node), node.outputs.first()) else {
            return Err(trace.describe_misfit(node));
        };
        if trace.values.insert(name, value).is_some() {
            return Err(format!("the value {} is defined twice", quote(name)));
        }
    }
    match trace.values.get(output) {
        Some(&Value::Step(step)) => Ok((trace.steps, step)),
        _ => Err(format!("its output {} ignores the tokens", quote(output))),
    }
}

/// Returns the nodes on which `output` depends, in order. Further outputs, such as BERT's pooler,
/// are not imported.
fn needed_nodes<'a>(graph: &'a Graph, output: &'a str) -> Vec<&'a Node> {
    let mut needed = BTreeSet::from([output]);
    let mut nodes = Vec::new();
    for node in graph.nodes.iter().rev() {
        let is_needed = |name: &String| needed.contains(name.as_str());
        if node.outputs.iter().any(is_needed) {
            let inputs = node.inputs.iter().filter(|name| !name.is_empty());
            needed.extend(inputs.map(String::as_str));
            nodes.push(node);
        }
    }
    nodes.reverse();
    nodes
}

struct Trace<'a> {
    graph: &'a Graph,
    storage: &'a Storage,
    steps: Steps,
    values: BTreeMap<&'a str, Value>,
    values_left: usize,
}

impl Trace<'_> {
    /// Defines the initializers, and the inputs that a tokenizer supplies.
    fn bind_inputs(&mut self, tokens: usize) {
        let graph = self.graph;
        for name in &graph.inputs {
            let values = match name.as_str() {
                "input_ids" => {
                    let ids = self.steps.push(Step::TokenIds);
                    self.values.insert(name, Value::Step(ids));
                    continue;
                }
                "attention_mask" => vec![1.0; tokens],
                "token_type_ids" => vec![0.0; tokens],
                "position_ids" => (0..tokens).map(|position| position as f64).collect(),
                _ => continue,
            };
            let array = Array {
                shape: vec![1, tokens],
                values,
                is_float: false,
            };
            self.values.insert(name, Value::Known(Rc::new(array)));
        }
        let tensors = graph.tensors.iter().enumerate();
        for (index, tensor) in tensors.filter(|(_, tensor)| !tensor.name.is_empty()) {
            self.values.entry(&tensor.name).or_insert(Value::Stored {
                tensor: index,
                transposed: false,
            });
        }
    }

    /// Returns the first output of `node`, or `None` if the node does not fit.
    fn apply(&mut self, node: &Node) -> Option<Value> {
        if node.inputs.len() > MAX_INPUTS {
            return None;
        }
        // Optional inputs may be omitted at the end.
        let count = node.inputs.iter().rposition(|name| !name.is_empty());
        let names = node.inputs.iter().take(count.map_or(0, |last| last + 1));
        let inputs = names.map(|name| self.values.get(name.as_str()).cloned());
        let inputs: Vec<Value> = inputs.collect::<Option<_>>()?;
        match (node.operator.as_str(), &*inputs) {
            ("Identity", [value]) => Some(value.clone()),
            ("Constant", []) => self.constant(node),
            ("Shape", [value]) => self.shape_of(node, value),
            ("ConstantOfShape", [shape]) => self.filled(node, shape),
            ("Transpose", &[Value::Stored { tensor, transposed }])
                if node.attribute("perm").is_none() || node.integers("perm") == Some(&[1, 0]) =>
            {
                let transposed = !transposed;
                Some(Value::Stored { tensor, transposed })
            }
            ("Gather", [table, _]) if self.weight(table).is_some() => self.step(node, &inputs),
            _ if inputs.iter().any(|value| matches!(value, Value::Step(_))) => {
                self.step(node, &inputs)
            }
            _ => {
                let arrays = inputs.iter().map(|value| self.array(value));
                let arrays: Vec<Rc<Array>> = arrays.collect::<Option<_>>()?;
                let arrays: Vec<&Array> = arrays.iter().map(Rc::as_ref).collect();
                self.known(constants::evaluate(node, &arrays)?)
            }
        }
    }

    fn step(&mut self, node: &Node, inputs: &[Value]) -> Option<Value> {
        let operand = |value: &Value| match (value, self.weight(value)) {
            (&Value::Step(step), _) => Some(Operand::Step(step)),
            (_, Some(weight)) => Some(Operand::Weight(weight)),
            (_, None) => self.array(value).map(Operand::Known),
        };
        let operands: Vec<Operand> = inputs.iter().map(operand).collect::<Option<_>>()?;
        self.steps.apply(node, &operands).map(Value::Step)
    }

    fn constant(&mut self, node: &Node) -> Option<Value> {
        let (shape, values, is_float) = match &node.attributes.first()?.1 {
            &Attribute::Tensor(tensor) => {
                let transposed = false;
                return Some(Value::Stored { tensor, transposed });
            }
            &Attribute::Float(value) => (vec![], vec![value.into()], true),
            &Attribute::Integer(value) => (vec![], vec![value as f64], false),
            Attribute::Integers(list) => {
                let values = list.iter().map(|&value| value as f64).collect();
                (vec![list.len()], values, false)
            }
            Attribute::String(_) | Attribute::Other => return None,
        };
        self.known(Array {
            shape,
            values,
            is_float,
        })
    }

    fn shape_of(&mut self, node: &Node, value: &Value) -> Option<Value> {
        let shape = match value {
            Value::Step(step) => self.steps.shape(*step),
            _ => self.array(value)?.shape.clone(),
        };
        let rank = shape.len() as i64;
        let bound = |name: &str, default: i64| {
            let at = node.integer_or(name, default)?;
            Some((if at < 0 { at + rank } else { at }).clamp(0, rank) as usize)
        };
        let sizes = shape.get(bound("start", 0)?..bound("end", rank)?)?;
        self.known(Array::from_sizes(sizes))
    }

    fn filled(&mut self, node: &Node, shape: &Value) -> Option<Value> {
        let shape = to_sizes(&self.array(shape)?.integers()?)?;
        let array = match node.attribute("value") {
            None => Array::from_fn(shape, true, |_| Some(0.0)),
            Some(&Attribute::Tensor(tensor)) => {
                let transposed = false;
                let fill = self.array(&Value::Stored { tensor, transposed })?;
                Array::from_fn(shape, fill.is_float, |_| fill.scalar())
            }
            Some(_) => None,
        };
        self.known(array?)
    }

    /// Counts an array against the limit for the run.
    fn charge(&mut self, array: &Array) -> Option<()> {
        self.values_left = self.values_left.checked_sub(array.values.len())?;
        Some(())
    }

    fn known(&mut self, array: Array) -> Option<Value> {
        self.charge(&array)?;
        Some(Value::Known(Rc::new(array)))
    }

    fn array(&mut self, value: &Value) -> Option<Rc<Array>> {
        let array = match value {
            Value::Known(array) => array.clone(),
            &Value::Stored { tensor, transposed } if !transposed => {
                Rc::new(self.storage.array(&self.graph.tensors[tensor])?)
            }
            Value::Stored { .. } | Value::Step(_) => return None,
        };
        // Reading counts too, so that the limit also bounds the time.
        self.charge(&array)?;
        Some(array)
    }

    /// Returns the value as a weight, if it is a stored vector or matrix of several floats.
    fn weight(&self, value: &Value) -> Option<Weight> {
        let &Value::Stored { tensor, transposed } = value else {
            return None;
        };
        let stored = &self.graph.tensors[tensor];
        let shape = storage::shape(stored).filter(|_| stored.data_type == FLOAT)?;
        let (rows, columns) = match *shape {
            [length @ (2..)] if !transposed => (None, length),
            [rows @ (1..), columns @ (1..)] if transposed => (Some(columns), rows),
            [rows @ (1..), columns @ (1..)] => (Some(rows), columns),
            _ => return None,
        };
        Some(Weight {
            tensor,
            transposed,
            rows,
            columns,
        })
    }

    fn describe_misfit(&self, node: &Node) -> Refusal {
        let operator = node.operator.as_str();
        let is_foreign_input = |name: &&String| {
            !self.values.contains_key(name.as_str()) && self.graph.inputs.contains(name)
        };
        let foreign_input = node.inputs.iter().take(MAX_INPUTS).find(is_foreign_input);
        let is_quantised = ["Quantize", "Dequantize", "Integer", "NBits"]
            .iter()
            .any(|word| operator.contains(word));
        let has_other_type = node.inputs.iter().any(|name| {
            // The codes of uint8, int8, float16, double and bfloat16.
            matches!(self.values.get(name.as_str()), Some(&Value::Stored { tensor, .. })
                if [2, 3, 10, 11, 16].contains(&self.graph.tensors[tensor].data_type))
        });
        let has_image_input = self.graph.inputs.iter().any(|name| name == "pixel_values");
        let detail = match foreign_input {
            _ if has_image_input || operator == "Conv" => {
                ". It looks like a vision or audio model".to_owned()
            }
            Some(name) => format!(". It reads the unknown input {}", quote(name)),
            None if is_quantised || has_other_type => ". Use the export in float32".to_owned(),
            None if operator.contains('.') => ". Use an export without optimisation".to_owned(),
            None => String::new(),
        };
        let name = [&node.name]
            .into_iter()
            .chain(&node.outputs)
            .find(|name| !name.is_empty());
        format!(
            "the first operator that does not fit is {} at {}{detail}",
            quote(operator),
            quote(name.map_or("", String::as_str))
        )
    }
}
