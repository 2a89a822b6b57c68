//! Loads a PTX module: its variables and its kernels.

use crate::error::ParseError;
use crate::program::{Kernel, Pointer, Variable};
use crate::syntax::{self, Declaration, Operand, Storage};
use crate::{layout, lower};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The kernels of one PTX text.
#[derive(Debug)]
pub struct Module {
    kernels: BTreeMap<String, Kernel>,
}

impl Module {
    /// Parses and decodes PTX. The text may end with a NUL, as NVRTC's output does.
    ///
    /// # Errors
    /// The first line that is malformed or uses something unsupported, such as floating point.
    pub fn parse(text: &str) -> Result<Self, ParseError> {
        let unit = syntax::parse(text.trim_end_matches('\0'))?;
        let globals: Vec<&Declaration> = unit
            .variables
            .iter()
            .filter(|v| v.storage == Storage::Global)
            .collect();
        let variables = globals
            .iter()
            .map(|declaration| initialise(declaration, &globals));
        let variables = Arc::new(variables.collect::<Result<Vec<_>, _>>()?);
        let mut kernels = BTreeMap::new();
        for function in unit
            .functions
            .values()
            .filter(|function| function.is_kernel)
        {
            let draft = lower::kernel(&unit, function)?;
            let kernel = layout::finish(draft, function, variables.clone())?;
            kernels.insert(function.name.to_owned(), kernel);
        }
        Ok(Self { kernels })
    }

    /// Returns the kernel with this name.
    #[must_use]
    pub fn kernel(&self, name: &str) -> Option<&Kernel> {
        self.kernels.get(name)
    }

    /// Returns the names of all kernels, in alphabetical order.
    pub fn kernel_names(&self) -> impl Iterator<Item = &str> {
        self.kernels.keys().map(String::as_str)
    }
}

/// Evaluates a variable's initialiser. Elements that it omits are zero.
fn initialise(declaration: &Declaration, globals: &[&Declaration]) -> Result<Variable, ParseError> {
    let invalid = || ParseError {
        line: declaration.ptx_line,
        reason: format!("unsupported initialiser of `{}`", declaration.name),
    };
    let size = declaration.element.bytes() as usize;
    let mut bytes = Vec::new();
    let mut pointers = Vec::new();
    for element in &declaration.initialiser {
        let (name, offset) = match *element {
            Operand::Number(number) => {
                bytes.extend(&number.to_le_bytes()[..size]);
                continue;
            }
            Operand::Name(name) if size == 8 => (name, 0),
            Operand::Address {
                base: Some(name),
                offset,
            } if size == 8 => (name, offset),
            _ => return Err(invalid()),
        };
        pointers.push(Pointer {
            position: bytes.len() as u64,
            target: globals
                .iter()
                .position(|v| v.name == name)
                .ok_or_else(invalid)?,
            offset,
        });
        bytes.extend([0; 8]);
    }
    bytes.resize(bytes.len().max(declaration.bytes() as usize), 0);
    Ok(Variable { bytes, pointers })
}
