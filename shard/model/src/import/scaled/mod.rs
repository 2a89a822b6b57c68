//! Finds the quantised weights in safetensors files, and joins each with its scales into one tensor
//! that is dequantised on demand.
//!
//! | Format | Codes of the weight `X` | Other tensors |
//! |---|---|---|
//! | FP8, int8 | `X` | `X_scale` or `X_scale_inv`, which is also a factor; `X_zero_point` |
//! | ModelOpt's NVFP4 | `X`, in bytes | `X_scale`, times `X_scale_2` |
//! | compressed-tensors' NVFP4, MXFP4 | `X_packed`, in bytes | `X_scale`, over `X_global_scale` |
//! | compressed-tensors' integers | `X_packed`, in words | `X_scale`, `X_zero_point`, `X_g_idx`, `X_shape` |
//! | AWQ, GPTQ | the module's `qweight` | its `scales`, `qzeros` and `g_idx` |
//!
//! The shape of the scales tells which values share one, so values are rarely read here.

mod array;
mod shards;
mod tensor;

use super::ImportError;
use super::error::unsupported_file;
use super::tensors::{StoredTensor, TensorStore};
use array::{Array, Number, Order};
use obelysk_import::names::is_stored_by_input;
use obelysk_import::quantised::{Packing, WeightEncoding};
use safetensors::Dtype;
use tensor::{GlobalScale, Grid, Groups, ScaledTensor};

/// Suffixes that turn the name of a weight into the name of its scales. The last is for stacked
/// experts, whose names do not end in `weight`.
const SCALE_SUFFIXES: [&str; 3] = ["_scale", "_scale_inv", "_weight_scale"];
/// Parameters with which engines quantise activations and the KV cache. They are not weights.
const ACTIVATION_PARAMETERS: [&str; 19] = [
    "input_scale",
    "input_scale_ub",
    "input_global_scale",
    "input_zero_point",
    "gate_up_proj_input_scale",
    "down_proj_input_scale",
    "gate_up_proj_activation_scale",
    "down_proj_activation_scale",
    "activation_scale",
    "output_scale",
    "output_zero_point",
    "q_scale",
    "k_scale",
    "v_scale",
    "q_zero_point",
    "k_zero_point",
    "v_zero_point",
    "kv_scale",
    "prob_scale",
];

/// Replaces the parts of each quantised weight in `store` by one tensor. Codes without scales are
/// left as they are, and are refused if the model needs them.
pub(super) fn attach_scales(
    store: &mut TensorStore,
    encoding: &WeightEncoding,
) -> Result<(), ImportError> {
    if let Some(heads) = encoding.shards {
        shards::split_attention(store, heads)?;
    }
    let is_codes = |stored: &StoredTensor| {
        use Dtype::{F8_E4M3, F8_E5M2, I8, I32, U8};
        matches!(stored.dtype, F8_E4M3 | F8_E5M2 | I8 | I32 | U8)
    };
    let candidates = store.names().filter_map(|name| store.stored(name));
    let candidates: Vec<StoredTensor> = candidates.filter(is_codes).collect();
    if candidates.is_empty() {
        return Ok(());
    }
    for codes in candidates {
        let mut parts = Parts { store, codes };
        let Some((name, tensor)) = parts.join(encoding.packing)? else {
            continue;
        };
        let codes = parts.codes;
        let lacks_part = (encoding.needs_zeros && tensor.zeros.is_none())
            || (encoding.needs_groups && tensor.groups.is_none());
        if lacks_part && matches!(codes.dtype, Dtype::I8 | Dtype::I32) {
            let problem = format!(
                "has `{}` without the zero points or the `g_idx` that config.json declares; fetch \
                 the model again",
                codes.name
            );
            return Err(unsupported_file(codes.file.path(), problem));
        }
        store.split_off(&codes.name);
        if store.contains(&name) {
            let problem = format!("has both `{name}` and its quantised form `{}`", codes.name);
            return Err(unsupported_file(codes.file.path(), problem));
        }
        store.insert_encoded(name, tensor);
    }
    store.remove_if(|name| {
        let parameter = name.rsplit('.').next();
        parameter.is_some_and(|parameter| ACTIVATION_PARAMETERS.contains(&parameter))
    });
    Ok(())
}

/// The codes of one weight, and the store from which its other parts are taken.
struct Parts<'a> {
    store: &'a mut TensorStore,
    codes: StoredTensor,
}

impl Parts<'_> {
    /// Returns the weight and its name in a float checkpoint, unless these are not a weight's codes.
    fn join(&mut self, packing: Packing) -> Result<Option<(String, ScaledTensor)>, ImportError> {
        let name = self.codes.name.clone();
        if let Some(module) = name.strip_suffix(".qweight") {
            let mut tensor = self.join_awq_or_gptq(module, packing)?;
            let weight = format!("{module}.weight");
            if !is_stored_by_input(&weight) {
                tensor.transpose();
            }
            return Ok(Some((weight, tensor)));
        }
        if let Some(weight) = name.strip_suffix("_packed") {
            return Ok(Some((
                weight.to_owned(),
                self.join_packed(weight, packing)?,
            )));
        }
        let mut names = SCALE_SUFFIXES
            .iter()
            .map(|suffix| format!("{name}{suffix}"));
        let Some(scales) = names.find(|name| self.store.contains(name)) else {
            return Ok(None);
        };
        let tensor = match self.codes.dtype {
            Dtype::F8_E4M3 => self.join_bytes(Number::E4M3, &scales)?,
            Dtype::F8_E5M2 => self.join_bytes(Number::E5M2, &scales)?,
            Dtype::I8 if matches!(packing, Packing::CompressedTensors { .. }) => {
                let mut tensor = self.join_bytes(Number::I8, &scales)?;
                tensor.zeros = self.take_byte_zeros(&name, &tensor.codes)?;
                tensor.groups = self.take_groups(&format!("{name}_g_idx"), &tensor.codes, 2)?;
                tensor
            }
            Dtype::U8 => self.join_modelopt(&scales)?,
            _ => return Ok(None),
        };
        Ok(Some((name, tensor)))
    }

    fn join_bytes(&mut self, number: Number, scales: &str) -> Result<ScaledTensor, ImportError> {
        let codes = self.unpack_codes(number, Order::AlongRows)?;
        self.with_scales(codes, scales)
    }

    fn join_modelopt(&mut self, scales: &str) -> Result<ScaledTensor, ImportError> {
        // Older checkpoints of ModelOpt have no `quantization_config`, which would name other formats.
        let module = scales.trim_end_matches("weight_scale");
        if self.find(scales)?.dtype != Dtype::F8_E4M3
            || self.store.contains(&format!("{module}pre_quant_scale"))
        {
            let problem = format!(
                "has `{}` in a 4-bit format other than plain NVFP4, such as ModelOpt's AWQ, which is \
                 not supported",
                self.codes.name
            );
            return Err(unsupported_file(self.codes.file.path(), problem));
        }
        // Blocks of 16 lie along the inputs, which are the rows of Llama 4's and gpt-oss's experts.
        let columns = |stored: &StoredTensor| stored.shape.last().copied();
        let order = match self.store.stored(scales) {
            Some(scales) if columns(&scales) == columns(&self.codes) => Order::AlongColumns,
            _ => Order::AlongRows,
        };
        let codes = self.unpack_codes(Number::E2M1, order)?;
        let mut tensor = self.with_scales(codes, scales)?;
        tensor.global = Some(GlobalScale {
            grid: self.take_scales(&format!("{scales}_2"), &tensor.codes)?,
            divides: false,
        });
        Ok(tensor)
    }

    fn join_packed(&mut self, weight: &str, packing: Packing) -> Result<ScaledTensor, ImportError> {
        let Packing::CompressedTensors { bits } = packing else {
            return Err(self.undeclared("compressed-tensors"));
        };
        let scales = format!("{weight}_scale");
        if self.codes.dtype == Dtype::U8 {
            let codes = self.unpack_codes(Number::E2M1, Order::AlongRows)?;
            let mut tensor = self.with_scales(codes, &scales)?;
            // MXFP4's scales are exponents, which need no second scale.
            if !matches!(tensor.scales.array.stored.dtype, Dtype::U8 | Dtype::F8_E8M0) {
                tensor.global = Some(GlobalScale {
                    grid: self.take_scales(&format!("{weight}_global_scale"), &tensor.codes)?,
                    divides: true,
                });
            }
            return Ok(tensor);
        }
        self.require_words(&self.codes)?;
        let shape = self.take(&format!("{weight}_shape"))?;
        let bits = bits.map_or_else(|| self.read_bits(&shape), Ok)?;
        let codes = self.unpack_codes(Number::Offset(bits), Order::AlongRows)?;
        let mut tensor = self.with_scales(codes, &scales)?;
        let zeros = format!("{weight}_zero_point");
        tensor.zeros = match self.store.stored(&zeros) {
            Some(stored) if stored.dtype == Dtype::I32 => {
                let number = Number::Offset(bits);
                Some(self.take_packed_zeros(&zeros, number, Order::AlongColumns, &tensor)?)
            }
            _ => self.take_byte_zeros(weight, &tensor.codes)?,
        };
        tensor.groups = self.take_groups(&format!("{weight}_g_idx"), &tensor.codes, 2)?;
        Ok(tensor)
    }

    /// Returns the bits of a packed integer, from the tensor that holds the unpacked shape.
    fn read_bits(&self, shape: &StoredTensor) -> Result<usize, ImportError> {
        let axes = self.codes.shape.len();
        if !matches!(shape.dtype, Dtype::I32 | Dtype::I64) || axes == 0 || shape.shape != [axes] {
            return Err(self.mismatch(shape));
        }
        // Both types are little-endian, and no length needs more than four bytes.
        let last = (axes - 1) * shape.dtype.bitsize() / 8;
        let bytes = shape.read_bytes(last..last + 4)?;
        let columns = u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]) as usize;
        let words = self.codes.shape[axes - 1];
        let fits =
            |bits: &usize| (columns * bits).is_multiple_of(32) && columns * bits / 32 == words;
        (1..=8).find(fits).ok_or_else(|| self.mismatch(shape))
    }

    /// Returns the matrix as `[inputs, outputs]`, which is how both formats store it.
    fn join_awq_or_gptq(
        &mut self,
        module: &str,
        packing: Packing,
    ) -> Result<ScaledTensor, ImportError> {
        let [scales, zeros] = ["scales", "qzeros"].map(|part| format!("{module}.{part}"));
        self.require_words(&self.codes)?;
        let (codes, zero_number, zero_order) = match packing {
            Packing::Awq => {
                let number = Number::Unsigned(4);
                (self.unpack_codes(number, Order::Awq)?, number, Order::Awq)
            }
            Packing::Gptq { has_lowered_zeros } => {
                // The bits may differ between modules. Only zero points are packed along the outputs.
                let stored = self.find(&zeros)?;
                let fits = |bits: &usize| match (&*self.codes.shape, &*stored.shape) {
                    (&[_, outputs], &[_, words]) => {
                        outputs.saturating_mul(*bits).div_ceil(32) == words
                    }
                    _ => false,
                };
                let bits = [4, 8, 3, 2].into_iter().find(fits);
                let bits = bits.ok_or_else(|| self.mismatch(&stored))?;
                let codes = self.unpack_codes(Number::Unsigned(bits), Order::AlongColumns)?;
                let number = if has_lowered_zeros {
                    Number::Lowered(bits)
                } else {
                    Number::Unsigned(bits)
                };
                (codes, number, Order::AlongRows)
            }
            _ => return Err(self.undeclared("awq or gptq")),
        };
        // A scale for each output tells the two formats apart.
        let stored = self.find(&scales)?;
        if !matches!(*stored.shape, [_, outputs] if outputs == codes.shape[2]) {
            return Err(self.mismatch(&stored));
        }
        let mut tensor = self.with_scales(codes, &scales)?;
        tensor.zeros = Some(self.take_packed_zeros(&zeros, zero_number, zero_order, &tensor)?);
        tensor.groups = self.take_groups(&format!("{module}.g_idx"), &tensor.codes, 1)?;
        Ok(tensor)
    }

    fn unpack_codes(&self, number: Number, order: Order) -> Result<Array, ImportError> {
        Array::packed(self.codes.clone(), number, order).ok_or_else(|| {
            let StoredTensor { name, shape, .. } = &self.codes;
            let problem =
                format!("has the quantised tensor `{name}` of shape {shape:?}, which is no matrix");
            unsupported_file(self.codes.file.path(), problem)
        })
    }

    fn with_scales(&mut self, codes: Array, name: &str) -> Result<ScaledTensor, ImportError> {
        let scales = self.take_scales(name, &codes)?;
        Ok(ScaledTensor::new(codes, scales))
    }

    fn take_scales(&mut self, name: &str, codes: &Array) -> Result<Grid, ImportError> {
        let stored = self.take(name)?;
        let number = Number::of_scales(stored.dtype).ok_or_else(|| self.mismatch(&stored))?;
        let problem = format!(
            "has scales of shape {:?} for the quantised tensor `{}` of shape {:?}; supported are one \
             scale per tensor, per output channel, or per block whose sides are powers of two",
            stored.shape, self.codes.name, self.codes.shape
        );
        Grid::new(stored, number, codes)
            .ok_or_else(|| unsupported_file(self.codes.file.path(), problem))
    }

    /// Takes zero points that have a byte each, if there are any.
    fn take_byte_zeros(
        &mut self,
        weight: &str,
        codes: &Array,
    ) -> Result<Option<Grid>, ImportError> {
        let Ok(stored) = self.take(&format!("{weight}_zero_point")) else {
            return Ok(None);
        };
        let grid =
            Grid::new(stored.clone(), Number::I8, codes).filter(|_| stored.dtype == Dtype::I8);
        grid.map(Some).ok_or_else(|| self.mismatch(&stored))
    }

    /// Takes zero points that are packed into words, one for each scale of `tensor`.
    fn take_packed_zeros(
        &mut self,
        name: &str,
        number: Number,
        order: Order,
        tensor: &ScaledTensor,
    ) -> Result<Grid, ImportError> {
        let stored = self.take(name)?;
        self.require_words(&stored)?;
        Array::packed(stored.clone(), number, order)
            .and_then(|array| tensor.scales.with_array(array))
            .ok_or_else(|| self.mismatch(&stored))
    }

    /// Takes the group of each input, if that is stored. The inputs are this `axis` of `codes`.
    fn take_groups(
        &mut self,
        name: &str,
        codes: &Array,
        axis: usize,
    ) -> Result<Option<Groups>, ImportError> {
        let Ok(stored) = self.take(name) else {
            return Ok(None);
        };
        let inputs = codes.shape[axis];
        if stored.dtype != Dtype::I32 || stored.shape != [inputs] {
            return Err(self.mismatch(&stored));
        }
        let indices = Array::plain(stored, Number::I32, [1, 1, inputs]);
        Ok(Some(Groups { indices, axis }))
    }

    fn find(&self, name: &str) -> Result<StoredTensor, ImportError> {
        self.store.stored(name).ok_or_else(|| {
            let problem = format!(
                "has the quantised tensor `{}`, but the checkpoint lacks its `{name}`; fetch the \
                 model again",
                self.codes.name
            );
            unsupported_file(self.codes.file.path(), problem)
        })
    }

    fn take(&mut self, name: &str) -> Result<StoredTensor, ImportError> {
        let stored = self.find(name)?;
        self.store.split_off(name);
        Ok(stored)
    }

    fn require_words(&self, stored: &StoredTensor) -> Result<(), ImportError> {
        if stored.dtype == Dtype::I32 {
            return Ok(());
        }
        let StoredTensor { name, dtype, .. } = stored;
        let problem = format!("has `{name}` as {dtype:?}, but packed integers must be in I32");
        Err(unsupported_file(stored.file.path(), problem))
    }

    fn mismatch(&self, part: &StoredTensor) -> ImportError {
        let describe = |stored: &StoredTensor| {
            format!("`{}` ({:?} {:?})", stored.name, stored.dtype, stored.shape)
        };
        let problem = format!(
            "has {}, which does not suit {} in the format that config.json names",
            describe(part),
            describe(&self.codes)
        );
        unsupported_file(part.file.path(), problem)
    }

    fn undeclared(&self, method: &str) -> ImportError {
        let problem = format!(
            "has the packed tensor `{}`, but config.json has no `quantization_config` with the \
             `quant_method` {method}, which says how to unpack it",
            self.codes.name
        );
        unsupported_file(self.codes.file.path(), problem)
    }
}
