//! The fields that scalars need of TensorFlow's `event.proto`, `summary.proto` and `tensor.proto`.
//!
//! A nested message that is declared as bytes is decoded only when it is needed, which bounds the memory for one event.

use std::collections::BTreeMap;

use bytes::Bytes;
use half::{bf16, f16};
use prost::Message;

#[derive(Message)]
pub struct Event {
    #[prost(double, tag = "1")]
    pub wall_time: f64,
    #[prost(int64, tag = "2")]
    pub step: i64,
    #[prost(message, optional, tag = "5")]
    pub summary: Option<Summary>,
    #[prost(message, optional, tag = "7")]
    pub session_log: Option<SessionLog>,
}

#[derive(Message)]
pub struct SessionLog {
    #[prost(int32, tag = "1")]
    pub status: i32,
}

#[derive(Message)]
pub struct Summary {
    /// Each is a [`Value`].
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub values: Vec<Bytes>,
}

#[derive(Message)]
pub struct Value {
    #[prost(bytes = "bytes", tag = "1")]
    pub tag: Bytes,
    #[prost(float, optional, tag = "2")]
    pub simple_value: Option<f32>,
    /// A [`Tensor`].
    #[prost(bytes = "bytes", optional, tag = "8")]
    pub tensor: Option<Bytes>,
    #[prost(message, optional, tag = "9")]
    pub metadata: Option<Metadata>,
}

#[derive(Message)]
pub struct Metadata {
    #[prost(message, optional, tag = "1")]
    pub plugin_data: Option<PluginData>,
}

#[derive(Message)]
pub struct PluginData {
    #[prost(bytes = "bytes", optional, tag = "1")]
    pub plugin_name: Option<Bytes>,
    #[prost(bytes = "bytes", tag = "2")]
    pub content: Bytes,
}

/// The content of the plugin `hparams`, from TensorBoard's `plugin_data.proto`.
#[derive(Message)]
pub struct Hparams {
    #[prost(message, optional, tag = "3")]
    pub session_start: Option<SessionStart>,
}

#[derive(Message)]
pub struct SessionStart {
    #[prost(btree_map = "string, message", tag = "1")]
    pub settings: BTreeMap<String, Setting>,
}

/// A `google.protobuf.Value`.
#[derive(PartialEq, Message)]
pub struct Setting {
    #[prost(double, optional, tag = "2")]
    pub number: Option<f64>,
    #[prost(string, optional, tag = "3")]
    pub text: Option<String>,
    #[prost(bool, optional, tag = "4")]
    pub switch: Option<bool>,
}

#[derive(Message)]
pub struct Tensor {
    #[prost(int32, tag = "1")]
    dtype: i32,
    #[prost(bytes = "bytes", tag = "4")]
    content: Bytes,
    #[prost(float, repeated, tag = "5")]
    floats: Vec<f32>,
    #[prost(double, repeated, tag = "6")]
    doubles: Vec<f64>,
    #[prost(int32, repeated, tag = "7")]
    ints: Vec<i32>,
    #[prost(int64, repeated, tag = "10")]
    int64s: Vec<i64>,
    #[prost(bool, repeated, tag = "11")]
    bools: Vec<bool>,
    /// The bits of 16-bit floats.
    #[prost(int32, repeated, tag = "13")]
    halves: Vec<i32>,
    #[prost(uint32, repeated, tag = "16")]
    uint32s: Vec<u32>,
    #[prost(uint64, repeated, tag = "17")]
    uint64s: Vec<u64>,
}

impl Tensor {
    /// Returns the value of a tensor that has one real number. The types are those of `DataType` in `types.proto`.
    pub fn scalar(&self) -> Option<f64> {
        let half = || Some(self.only(&self.halves, |it| u16::from_le_bytes(it).into())? as u16);
        Some(match self.dtype {
            1 => self.only(&self.floats, f32::from_le_bytes)?.into(),
            2 => self.only(&self.doubles, f64::from_le_bytes)?,
            3 => self.only(&self.ints, i32::from_le_bytes)?.into(),
            4 => self.only(&self.ints, |it| u8::from_le_bytes(it).into())?.into(),
            5 => self.only(&self.ints, |it| i16::from_le_bytes(it).into())?.into(),
            6 => self.only(&self.ints, |it| i8::from_le_bytes(it).into())?.into(),
            9 => self.only(&self.int64s, i64::from_le_bytes)? as f64,
            10 => self.only(&self.bools, |[it]| it != 0)?.into(),
            14 => bf16::from_bits(half()?).into(),
            17 => self.only(&self.ints, |it| u16::from_le_bytes(it).into())?.into(),
            19 => f16::from_bits(half()?).into(),
            22 => self.only(&self.uint32s, u32::from_le_bytes)?.into(),
            23 => self.only(&self.uint64s, u64::from_le_bytes)? as f64,
            _ => return None,
        })
    }

    /// Returns the only element, which is either in the `list` for its type or in the raw content. A tensor without values is zero.
    fn only<T: Copy + Default, const N: usize>(
        &self,
        list: &[T],
        from_bytes: fn([u8; N]) -> T,
    ) -> Option<T> {
        match (&self.content[..], list) {
            ([], []) => Some(T::default()),
            ([], [element]) => Some(*element),
            (content, []) => content.try_into().ok().map(from_bytes),
            _ => None,
        }
    }
}
