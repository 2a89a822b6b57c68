//! Parses the parts of an ONNX model that describe its function. Field numbers are those of
//! `onnx.proto`. The values of tensors stay in the file.

use super::wire::{Malformed, Payload, Reader};
use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;

/// The code of 32-bit floats in `TensorProto.DataType`.
pub(super) const FLOAT: i64 = 1;
/// The code of 32-bit integers.
pub(super) const INT32: i64 = 6;
/// The code of 64-bit integers.
pub(super) const INT64: i64 = 7;
/// The code of booleans.
pub(super) const BOOL: i64 = 9;

/// What a node, attribute, tensor or name counts against the reader's limit, so that empty ones
/// cannot fill the memory.
const RECORD_COST: u64 = 16;

/// A computation graph.
#[derive(Default)]
pub(super) struct Graph {
    /// Version of the standard operator set.
    pub opset: u64,
    /// Operators, each after those whose outputs it reads.
    pub nodes: Vec<Node>,
    /// The initializers, and the values of attributes, which have no name.
    pub tensors: Vec<Tensor>,
    pub inputs: Vec<String>,
    pub outputs: Vec<String>,
}

/// An operator.
#[derive(Default)]
pub(super) struct Node {
    pub name: String,
    /// The operator's type, with its domain in front unless it is a standard operator.
    pub operator: String,
    /// Names of values. An empty name stands for an omitted input.
    pub inputs: Vec<String>,
    pub outputs: Vec<String>,
    pub attributes: Vec<(String, Attribute)>,
}

/// The value of an attribute.
pub(super) enum Attribute {
    Float(f32),
    Integer(i64),
    Integers(Vec<i64>),
    String(String),
    /// An index into [`Graph::tensors`].
    Tensor(usize),
    Other,
}

/// A constant tensor.
#[derive(Default)]
pub(super) struct Tensor {
    pub name: String,
    pub dims: Vec<i64>,
    pub data_type: i64,
    pub data: Data,
}

/// Where a tensor's values are.
#[derive(Default)]
pub(super) enum Data {
    #[default]
    Absent,
    /// Little-endian values in the model's file.
    Raw(Range<u64>),
    Integers(Vec<i64>),
    /// Little-endian values in another file.
    External {
        location: String,
        offset: u64,
    },
}

impl Node {
    pub(crate) fn attribute(&self, name: &str) -> Option<&Attribute> {
        let found = self.attributes.iter().find(|(key, _)| key == name);
        found.map(|(_, value)| value)
    }

    /// Returns an integer attribute or its default, or `None` if it has another type.
    pub(crate) fn integer_or(&self, name: &str, default: i64) -> Option<i64> {
        match self.attribute(name) {
            None => Some(default),
            Some(Attribute::Integer(value)) => Some(*value),
            Some(_) => None,
        }
    }

    pub(crate) fn integers(&self, name: &str) -> Option<&[i64]> {
        match self.attribute(name)? {
            Attribute::Integers(values) => Some(values),
            _ => None,
        }
    }
}

/// Parses a `ModelProto` of `size` bytes.
pub(super) fn parse(file: File, size: u64) -> Result<Graph, Malformed> {
    let mut parser = Parser {
        reader: Reader::new(file),
        graph: Graph::default(),
    };
    let mut model = 0..size;
    while let Some(field) = parser.reader.next_field(&mut model)? {
        match (field.number, field.value) {
            (7, Payload::Bytes(graph)) => parser.graph(graph)?,
            (8, Payload::Bytes(opset)) => parser.opset(opset)?,
            _ => {}
        }
    }
    if parser.graph.outputs.is_empty() || parser.graph.opset == 0 {
        return Err("it has no graph or no operator set".to_owned());
    }
    Ok(parser.graph)
}

fn is_standard(domain: &str) -> bool {
    ["", "ai.onnx"].contains(&domain)
}

struct Parser {
    reader: Reader,
    graph: Graph,
}

impl Parser {
    fn opset(&mut self, mut message: Range<u64>) -> Result<(), Malformed> {
        let mut domain = String::new();
        let mut version = 0;
        while let Some(field) = self.reader.next_field(&mut message)? {
            match (field.number, field.value) {
                (1, Payload::Bytes(text)) => domain = self.reader.string(text)?,
                (2, Payload::Varint(value)) => version = value,
                _ => {}
            }
        }
        if is_standard(&domain) {
            self.graph.opset = version;
        }
        Ok(())
    }

    fn graph(&mut self, mut message: Range<u64>) -> Result<(), Malformed> {
        while let Some(field) = self.reader.next_field(&mut message)? {
            match (field.number, field.value) {
                (1, Payload::Bytes(node)) => self.node(node)?,
                (5, Payload::Bytes(tensor)) => {
                    let tensor = self.tensor(tensor)?;
                    self.graph.tensors.push(tensor);
                }
                (11, Payload::Bytes(info)) => {
                    let name = self.value_name(info)?;
                    self.graph.inputs.push(name);
                }
                (12, Payload::Bytes(info)) => {
                    let name = self.value_name(info)?;
                    self.graph.outputs.push(name);
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn name(&mut self, text: Range<u64>) -> Result<String, Malformed> {
        self.reader.charge(RECORD_COST)?;
        self.reader.string(text)
    }

    fn value_name(&mut self, mut message: Range<u64>) -> Result<String, Malformed> {
        while let Some(field) = self.reader.next_field(&mut message)? {
            if let (1, Payload::Bytes(text)) = (field.number, field.value) {
                return self.name(text);
            }
        }
        Err("an input or output has no name".to_owned())
    }

    fn node(&mut self, mut message: Range<u64>) -> Result<(), Malformed> {
        self.reader.charge(RECORD_COST)?;
        let mut node = Node::default();
        let mut domain = String::new();
        while let Some(field) = self.reader.next_field(&mut message)? {
            match (field.number, field.value) {
                (1, Payload::Bytes(text)) => node.inputs.push(self.name(text)?),
                (2, Payload::Bytes(text)) => node.outputs.push(self.name(text)?),
                (3, Payload::Bytes(text)) => node.name = self.name(text)?,
                (4, Payload::Bytes(text)) => node.operator = self.name(text)?,
                (5, Payload::Bytes(attribute)) => node.attributes.push(self.attribute(attribute)?),
                (7, Payload::Bytes(text)) => domain = self.name(text)?,
                _ => {}
            }
        }
        if !is_standard(&domain) {
            node.operator = format!("{domain}.{}", node.operator);
        }
        self.graph.nodes.push(node);
        Ok(())
    }

    fn attribute(&mut self, mut message: Range<u64>) -> Result<(String, Attribute), Malformed> {
        self.reader.charge(RECORD_COST)?;
        let mut name = String::new();
        let mut value = Attribute::Other;
        let mut integers = Vec::new();
        while let Some(field) = self.reader.next_field(&mut message)? {
            match (field.number, field.value) {
                (1, Payload::Bytes(text)) => name = self.name(text)?,
                (2, Payload::Fixed32(bits)) => value = Attribute::Float(f32::from_bits(bits)),
                (3, Payload::Varint(bits)) => value = Attribute::Integer(bits.cast_signed()),
                // Only `Gelu` has a string that matters. Other operators may store large blobs.
                (4, Payload::Bytes(text)) if name == "approximate" => {
                    value = Attribute::String(self.name(text)?);
                }
                (5, Payload::Bytes(tensor)) => {
                    let mut tensor = self.tensor(tensor)?;
                    tensor.name.clear();
                    value = Attribute::Tensor(self.graph.tensors.len());
                    self.graph.tensors.push(tensor);
                }
                (8, list) => self.reader.integers(list, &mut integers)?,
                _ => {}
            }
        }
        if !integers.is_empty() {
            value = Attribute::Integers(integers);
        }
        Ok((name, value))
    }

    fn tensor(&mut self, mut message: Range<u64>) -> Result<Tensor, Malformed> {
        self.reader.charge(RECORD_COST)?;
        let mut tensor = Tensor::default();
        let mut integers = Vec::new();
        let mut external = BTreeMap::new();
        let mut is_external = false;
        while let Some(field) = self.reader.next_field(&mut message)? {
            match (field.number, field.value) {
                (1, list) => self.reader.integers(list, &mut tensor.dims)?,
                (2, Payload::Varint(code)) => tensor.data_type = code.cast_signed(),
                // A packed list of floats has the same bytes as raw data.
                (4 | 9, Payload::Bytes(bytes)) => {
                    if !matches!(tensor.data, Data::Absent) {
                        return Err("a tensor has its values twice".to_owned());
                    }
                    tensor.data = Data::Raw(bytes);
                }
                // The values of quantised weights are not needed to refuse them.
                (5 | 7, list) if [INT32, INT64, BOOL].contains(&tensor.data_type) => {
                    self.reader.integers(list, &mut integers)?;
                }
                (8, Payload::Bytes(text)) => tensor.name = self.name(text)?,
                (13, Payload::Bytes(entry)) => self.entry(entry, &mut external)?,
                (14, Payload::Varint(location)) => is_external = location == 1,
                _ => {}
            }
        }
        if is_external {
            let offset = external.get("offset").map_or(Ok(0), |text| text.parse());
            tensor.data = Data::External {
                offset: offset.map_err(|_| "the offset of external data is not a number")?,
                location: external.remove("location").unwrap_or_default(),
            };
        } else if matches!(tensor.data, Data::Absent) && !integers.is_empty() {
            tensor.data = Data::Integers(integers);
        }
        Ok(tensor)
    }

    fn entry(
        &mut self,
        mut message: Range<u64>,
        entries: &mut BTreeMap<String, String>,
    ) -> Result<(), Malformed> {
        let mut key = String::new();
        let mut value = String::new();
        while let Some(field) = self.reader.next_field(&mut message)? {
            match (field.number, field.value) {
                (1, Payload::Bytes(text)) => key = self.name(text)?,
                (2, Payload::Bytes(text)) => value = self.name(text)?,
                _ => {}
            }
        }
        entries.insert(key, value);
        Ok(())
    }
}
