//! Builds the graph of a post-norm BERT encoder: embedding and norm, then for each layer attention,
//! residual sum, norm, feed-forward, residual sum and norm.

use super::{Activation, Graph, Node, NodeId, Op};
use crate::import::encoders::{Architecture, EncoderFamily};
use crate::import::{EncoderConfig, FloatTensor, HiddenAct, ImportError, TensorStore};

struct Builder<'a> {
    config: &'a EncoderConfig,
    family: &'static EncoderFamily,
    tensors: &'a TensorStore,
    nodes: Vec<Node>,
}

/// Builds the graph of a BERT checkpoint. The node names are `embed`, `embed.norm`,
/// `layer.L.{q,k,v,mix,o,sum1,norm1,up,act,down,sum2,norm2}` and, unless it is a classifier,
/// `pool`.
pub(super) fn build(config: &EncoderConfig, tensors: &TensorStore) -> Result<Graph, ImportError> {
    let Architecture {
        family,
        is_classifier,
        ..
    } = Architecture::of(config)?;
    let mut builder = Builder {
        config,
        family,
        tensors,
        nodes: Vec::new(),
    };
    let table = |name: &str, rows: usize| {
        tensors.get(
            &format!("{}embeddings.{name}_embeddings.weight", family.prefix),
            &[rows, config.width],
        )
    };
    let from_rows = |values: &[f32]| FloatTensor {
        shape: vec![values.len() / config.width.max(1), config.width],
        data: values.into(),
    };
    let word = table("word", config.vocab)?;
    let positions = table("position", family.first_position + config.positions)?;
    let mut kind = if family.has_token_types {
        table("token_type", config.types)?
    } else {
        from_rows(&vec![0.0; config.width])
    };
    // A tokenizer may give the second type even if the model makes no difference.
    if is_classifier && config.types == 1 {
        kind = from_rows(&kind.data.repeat(2));
    }
    let embed = builder.add_node(
        "embed",
        Op::Embed {
            word,
            position: from_rows(&positions.data[family.first_position * config.width..]),
            kind,
        },
    );
    let norm = format!("{}embeddings.LayerNorm", family.prefix);
    let mut x = builder.add_norm("embed.norm", &norm, embed)?;
    for l in 0..config.layers {
        x = builder.add_layer(l, x)?;
    }
    if !is_classifier {
        builder.add_node("pool", Op::Pool { input: x });
    }
    Ok(Graph {
        nodes: builder.nodes,
        pooling: config.pooling,
    })
}

impl Builder<'_> {
    fn add_node(&mut self, name: &str, op: Op) -> NodeId {
        self.nodes.push(Node {
            name: name.to_owned(),
            op,
        });
        self.nodes.len() - 1
    }

    fn read_vector(&self, name: &str, n: usize) -> Result<FloatTensor, ImportError> {
        self.tensors.get(name, &[n])
    }

    fn add_norm(&mut self, name: &str, tensor: &str, input: NodeId) -> Result<NodeId, ImportError> {
        let gain = self.read_vector(&format!("{tensor}.weight"), self.config.width)?;
        let bias = self.read_vector(&format!("{tensor}.bias"), self.config.width)?;
        Ok(self.add_node(
            name,
            Op::Norm {
                input,
                gain,
                bias,
                eps: self.config.norm_eps,
            },
        ))
    }

    fn add_linear(
        &mut self,
        name: &str,
        tensor: &str,
        input: NodeId,
        shape: [usize; 2],
    ) -> Result<NodeId, ImportError> {
        let weight = self.tensors.get(&format!("{tensor}.weight"), &shape)?;
        let bias = self.read_vector(&format!("{tensor}.bias"), shape[0])?;
        Ok(self.add_node(
            name,
            Op::Linear {
                input,
                weight,
                bias,
            },
        ))
    }

    fn add_layer(&mut self, l: usize, x: NodeId) -> Result<NodeId, ImportError> {
        let width = self.config.width;
        let ffn_width = self.config.ffn;
        let name = |part: &str| format!("layer.{l}.{part}");
        let EncoderFamily {
            prefix,
            layer: modules,
            ..
        } = self.family;
        let tensor = |part: &str| format!("{prefix}{}.layer.{l}.{part}", modules.stack);
        let q = self.add_linear(&name("q"), &tensor(modules.query), x, [width, width])?;
        let k = self.add_linear(&name("k"), &tensor(modules.key), x, [width, width])?;
        let v = self.add_linear(&name("v"), &tensor(modules.value), x, [width, width])?;
        let mix = self.add_node(
            &name("mix"),
            Op::Attention {
                q,
                k,
                v,
                heads: self.config.heads,
            },
        );
        let o = self.add_linear(&name("o"), &tensor(modules.output), mix, [width, width])?;
        let sum = self.add_node(&name("sum1"), Op::Add { skip: x, branch: o });
        let x = self.add_norm(&name("norm1"), &tensor(modules.attention_norm), sum)?;
        let up = self.add_linear(&name("up"), &tensor(modules.up), x, [ffn_width, width])?;
        let kind = match self.config.activation {
            HiddenAct::Gelu => Activation::Gelu,
            other => {
                let file = "config.json".into();
                let setting = "hidden_act".to_owned();
                let value = format!("{other:?}");
                return Err(ImportError::Setting {
                    file,
                    setting,
                    value,
                    supported: "gelu",
                });
            }
        };
        let act = self.add_node(&name("act"), Op::Activation { input: up, kind });
        let down = self.add_linear(
            &name("down"),
            &tensor(modules.down),
            act,
            [width, ffn_width],
        )?;
        let sum = self.add_node(
            &name("sum2"),
            Op::Add {
                skip: x,
                branch: down,
            },
        );
        self.add_norm(&name("norm2"), &tensor(modules.ffn_norm), sum)
    }
}
