//! Parses PTX into its syntax tree. Instructions are interpreted later, by `lower`.

use super::tokens::Tokens;
use super::{Declaration, Function, Instruction, Operand, Statement, Storage, Unit};
use crate::error::ParseError;
use crate::program::{SourceLine, Type};

/// Limit on the length of an array and on a range of registers, which keeps sizes within 32 bits.
const MAX_LENGTH: u64 = 1 << 24;

struct Parser<'a> {
    tokens: Tokens<'a>,
    /// The file in which the current function is defined. Lines in other files, which are NVRTC's
    /// built-in headers, are attributed to their callers.
    file: Option<u64>,
    source: SourceLine,
}

pub(crate) fn parse(text: &str) -> Result<Unit<'_>, ParseError> {
    let mut parser = Parser {
        tokens: Tokens::new(text),
        file: None,
        source: SourceLine::default(),
    };
    let mut unit = Unit::default();
    loop {
        let is_external = parser.tokens.accept(".extern");
        match parser.tokens.peek() {
            "" => return Ok(unit),
            ".version" | ".target" | ".address_size" | ".file" => parser.tokens.skip_line(),
            ".section" => parser.tokens.skip_past("}"),
            ".pragma" => parser.tokens.skip_past(";"),
            ".visible" | ".weak" | ".common" => {
                parser.tokens.take();
            }
            ".entry" | ".func" => {
                if let Some(function) = parser.function()? {
                    unit.functions.insert(function.name, function);
                }
            }
            _ => {
                let mut variable = parser.declaration()?;
                parser.tokens.require(";")?;
                if is_external && variable.storage == Storage::Shared {
                    variable.storage = Storage::DynamicShared;
                }
                unit.variables.push(variable);
            }
        }
    }
}

impl<'a> Parser<'a> {
    /// Parses a function. Returns `None` for a prototype.
    fn function(&mut self) -> Result<Option<Function<'a>>, ParseError> {
        let ptx_line = self.tokens.line();
        let is_kernel = self.tokens.take() == ".entry";
        let results = self.parameters()?;
        let name = self.tokens.name()?;
        let parameters = self.parameters()?;
        let mut max_threads = None;
        while !self.tokens.accept("{") {
            match self.tokens.peek() {
                ";" => {
                    self.tokens.take();
                    return Ok(None);
                }
                ".maxntid" | ".reqntid" => {
                    self.tokens.take();
                    let mut threads = self.length()?;
                    while self.tokens.accept(",") {
                        threads = threads.saturating_mul(self.length()?);
                    }
                    max_threads = Some(threads);
                }
                ".minnctapersm" | ".maxnreg" => {
                    self.tokens.take();
                    self.tokens.number()?;
                }
                _ => self.tokens.require(".noreturn")?,
            }
        }
        self.file = None;
        let body = self.scope()?;
        Ok(Some(Function {
            name,
            ptx_line,
            is_kernel,
            results,
            parameters,
            max_threads,
            body,
        }))
    }

    fn parameters(&mut self) -> Result<Vec<Declaration<'a>>, ParseError> {
        if self.tokens.accept("(") {
            self.list(")", Self::declaration)
        } else {
            Ok(Vec::new())
        }
    }

    /// Parses items that are separated by commas, and the token that ends them.
    fn list<T>(
        &mut self,
        end: &str,
        item: fn(&mut Self) -> Result<T, ParseError>,
    ) -> Result<Vec<T>, ParseError> {
        let mut items = Vec::new();
        while !self.tokens.accept(end) {
            if !items.is_empty() {
                self.tokens.require(",")?;
            }
            items.push(item(self)?);
        }
        Ok(items)
    }

    fn length(&mut self) -> Result<u32, ParseError> {
        match self.tokens.number()? {
            length @ 0..=MAX_LENGTH => Ok(length as u32),
            _ => Err(self.tokens.unexpected("a smaller size before it")),
        }
    }

    fn declaration(&mut self) -> Result<Declaration<'a>, ParseError> {
        let mut storage = None;
        let mut element = None;
        let mut alignment = 1;
        let mut is_pointer = false;
        while self.tokens.peek().starts_with('.') {
            let unsupported = self.tokens.unexpected("a state space or an integer type");
            for word in self.tokens.take().split('.').skip(1) {
                match word {
                    "ptr" => is_pointer = true,
                    // After `.ptr`, the attributes describe the memory that is pointed to.
                    "align" if is_pointer => drop(self.length()?),
                    "global" | "const" if is_pointer => {}
                    "align" => alignment = self.length()?,
                    "reg" => storage = Some(Storage::Register),
                    "global" | "const" => storage = Some(Storage::Global),
                    "shared" => storage = Some(Storage::Shared),
                    "local" => storage = Some(Storage::Local),
                    "param" => storage = Some(Storage::Parameter),
                    _ => element = Some(Type::parse(word).ok_or_else(|| unsupported.clone())?),
                }
            }
        }
        let (Some(storage), Some(element)) = (storage, element) else {
            return Err(self.tokens.unexpected("a declaration"));
        };
        self.declarator(storage, element, alignment.max(element.bytes()))
    }

    /// Parses the part of a declaration that begins with the name.
    fn declarator(
        &mut self,
        storage: Storage,
        element: Type,
        alignment: u32,
    ) -> Result<Declaration<'a>, ParseError> {
        let mut declaration = Declaration {
            ptx_line: self.tokens.line(),
            name: self.tokens.name()?,
            storage,
            element,
            alignment,
            length: 1,
            register_count: None,
            initialiser: Vec::new(),
        };
        if self.tokens.accept("<") {
            declaration.register_count = Some(self.length()?);
            self.tokens.require(">")?;
        }
        if self.tokens.accept("[") {
            declaration.length = if self.tokens.is_at_number() {
                self.length()?
            } else {
                0
            };
            self.tokens.require("]")?;
        }
        if self.tokens.accept("=") {
            declaration.initialiser = match self.operand()? {
                Operand::List(elements) => elements,
                single => vec![single],
            };
        }
        Ok(declaration)
    }

    /// Parses statements up to and including the closing brace.
    fn scope(&mut self) -> Result<Vec<Statement<'a>>, ParseError> {
        let mut statements = Vec::new();
        while !self.tokens.accept("}") {
            if self.tokens.accept("{") {
                statements.push(Statement::Scope(self.scope()?));
            } else if self.tokens.accept(".loc") {
                self.location()?;
            } else if self.tokens.accept(".pragma") {
                self.tokens.skip_past(";");
            } else if self.tokens.peek().starts_with('.') {
                let first = self.declaration()?;
                let Declaration {
                    storage,
                    element,
                    alignment,
                    ..
                } = first;
                statements.push(Statement::Declaration(first));
                while self.tokens.accept(",") {
                    statements.push(Statement::Declaration(
                        self.declarator(storage, element, alignment)?,
                    ));
                }
                self.tokens.require(";")?;
            } else if !self.tokens.accept(";") {
                statements.push(self.label_or_instruction()?);
            }
        }
        Ok(statements)
    }

    /// Parses `.loc file line column`, which may go on with `, function_name f, inlined_at ...`.
    fn location(&mut self) -> Result<(), ParseError> {
        let file = self.tokens.number()?;
        let line = self.tokens.number()? as u32;
        self.tokens.number()?;
        let is_inlined = self.tokens.peek() == ",";
        if is_inlined {
            self.tokens.skip_line();
        }
        // Line 0 marks code that the compiler merged from several lines.
        if *self.file.get_or_insert(file) == file && line != 0 {
            self.source.line = line;
            if !is_inlined {
                self.source.call_line = line;
            }
        }
        Ok(())
    }

    fn label_or_instruction(&mut self) -> Result<Statement<'a>, ParseError> {
        let ptx_line = self.tokens.line();
        let guard = self
            .tokens
            .accept("@")
            .then(|| self.operand())
            .transpose()?;
        let name = self.tokens.name()?;
        if guard.is_none() && self.tokens.accept(":") {
            return Ok(if self.tokens.accept(".branchtargets") {
                Statement::BranchTargets {
                    name,
                    labels: self.list(";", Self::operand)?,
                }
            } else {
                Statement::Label(name)
            });
        }
        Ok(Statement::Instruction(Instruction {
            ptx_line,
            source: self.source,
            guard,
            opcode: name,
            operands: self.list(";", Self::operand)?,
        }))
    }

    fn operand(&mut self) -> Result<Operand<'a>, ParseError> {
        if self.tokens.is_at_number() {
            return self.tokens.number().map(Operand::Number);
        } else if self.tokens.accept("!") {
            return self.tokens.name().map(Operand::Not);
        } else if self.tokens.accept("{") {
            return self.list("}", Self::operand).map(Operand::List);
        } else if self.tokens.accept("(") {
            return self.list(")", Self::operand).map(Operand::List);
        } else if self.tokens.accept("[") {
            let address = match self.operand()? {
                Operand::Name(name) => Operand::Address {
                    base: Some(name),
                    offset: 0,
                },
                Operand::Number(offset) => Operand::Address { base: None, offset },
                other => other,
            };
            self.tokens.require("]")?;
            return Ok(address);
        }
        let mut name = self.tokens.name()?;
        // Generic and global addresses are the same here.
        if name == "generic" && self.tokens.accept("(") {
            name = self.tokens.name()?;
            self.tokens.require(")")?;
        }
        Ok(if self.tokens.accept("|") {
            Operand::List(vec![
                Operand::Name(name),
                Operand::Name(self.tokens.name()?),
            ])
        } else if self.tokens.accept("+") || self.tokens.peek() == "-" {
            Operand::Address {
                base: Some(name),
                offset: self.tokens.number()?,
            }
        } else {
            Operand::Name(name)
        })
    }
}
