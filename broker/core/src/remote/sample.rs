//! Generates samples of the messages between nodes, for the fixtures in `broker/tests/protocol`.
//!
//! [`Sampler`] is a deserializer that invents each value that a type asks for. Together, the samples
//! of a type contain every enum variant, and every field both with a value and empty.

use std::any::type_name;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::iter::repeat_n;

use bytes::Bytes;
use serde::de::value::{Error, MapDeserializer, SeqDeserializer};
use serde::de::{
    self, DeserializeOwned, DeserializeSeed, EnumAccess, IntoDeserializer, VariantAccess, Visitor,
};
use serde::{Deserializer, Serialize};
use tonic::Status;

use super::{Outcome, decode, encode};
use crate::request::RequestError;

/// The number of nested options and collections that the fullest sample fills.
const DEPTH_MAX: usize = 8;
/// The field number 2047 with the value 1, which is valid as any protobuf message.
const BYTES: &[u8] = &[0xf8, 0x7f, 1];

/// The encoding of one type of message.
#[derive(Clone, Copy)]
pub struct Codec {
    /// Returns the encoded samples of the type, which are the same in every run.
    pub samples: fn() -> Result<BTreeSet<Bytes>, Error>,
    /// Decodes a message as this type, and encodes it again.
    pub reencode: fn(&[u8]) -> Result<Bytes, Status>,
}

impl Codec {
    /// Returns the codec of `T`. Its samples leave the variants of [`RequestError`] to [`Self::outcome`].
    pub fn of<T: Serialize + DeserializeOwned>() -> Self {
        Self {
            samples: || samples(&[type_name::<RequestError>()], sample::<T>),
            reencode: |bytes| encode(&decode::<T>(bytes)?, 0),
        }
    }

    /// Returns the codec of the enum that wraps every response and error.
    pub fn outcome() -> Self {
        Self { samples: || samples(&[], sample::<Outcome<()>>), ..Self::of::<Outcome<()>>() }
    }
}

fn sample<T: Serialize + DeserializeOwned>(sampler: Sampler<'_>) -> Result<Bytes, Error> {
    encode(&T::deserialize(sampler)?, 0).map_err(de::Error::custom)
}

/// Calls `sample` for each depth and each variant. It takes only the first variant of `skipped_enums`.
fn samples(
    skipped_enums: &[&'static str],
    sample: fn(Sampler<'_>) -> Result<Bytes, Error>,
) -> Result<BTreeSet<Bytes>, Error> {
    let mut samples = BTreeSet::new();
    for depth in 0..=DEPTH_MAX {
        let seen_enums = skipped_enums.iter().copied().collect();
        let mut search = RefCell::new(Search { seen_enums, ..Search::default() });
        loop {
            samples.insert(sample(Sampler { search: &search, depth })?);
            if !search.get_mut().start_next_sample() {
                break;
            }
        }
    }
    Ok(samples)
}

/// The search through the variants of the enums in a type. A *path* has the index of one variant for
/// each enum, in the order in which a sample encounters them.
#[derive(Default)]
struct Search {
    /// The path of the current sample. Any further enum takes its first variant.
    path: Vec<usize>,
    /// The number of enums that the current sample has encountered.
    position: usize,
    pending_paths: Vec<Vec<usize>>,
    seen_enums: BTreeSet<&'static str>,
}

impl Search {
    fn choose_variant(&mut self, name: &'static str, variant_count: usize) -> usize {
        if self.position == self.path.len() {
            if self.seen_enums.insert(name) {
                for variant in 1..variant_count {
                    self.pending_paths.push([self.path.as_slice(), &[variant]].concat());
                }
            }
            self.path.push(0);
        }
        self.position += 1;
        self.path[self.position - 1]
    }

    /// Returns false if no variant is left.
    fn start_next_sample(&mut self) -> bool {
        let Some(path) = self.pending_paths.pop() else { return false };
        self.path = path;
        self.position = 0;
        true
    }
}

#[derive(Clone, Copy)]
struct Sampler<'a> {
    search: &'a RefCell<Search>,
    /// The number of nested options and collections that still get an element. At 0, all values are empty.
    depth: usize,
}

impl Sampler<'_> {
    /// Returns the sampler of the only element of an option or a collection, unless that stays empty.
    fn element(self) -> Option<Self> {
        Some(Self { depth: self.depth.checked_sub(1)?, ..self })
    }

    fn or_empty<T: Default>(self, value: T) -> T {
        if self.depth == 0 { T::default() } else { value }
    }
}

impl IntoDeserializer<'_> for Sampler<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

macro_rules! scalars {
    ($($method:ident => $visit:ident($value:expr),)+) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.$visit(self.or_empty($value))
        })+
    };
}

impl<'de> Deserializer<'de> for Sampler<'_> {
    type Error = Error;

    // No narrower or unsigned type can decode these numbers.
    scalars! {
        deserialize_bool => visit_bool(true),
        deserialize_u8 => visit_u8(u8::MAX),
        deserialize_u16 => visit_u16(u16::MAX),
        deserialize_u32 => visit_u32(1 << 20),
        deserialize_u64 => visit_u64(1 << 40),
        deserialize_i32 => visit_i32(-(1 << 20)),
        deserialize_i64 => visit_i64(-(1 << 40)),
        deserialize_f64 => visit_f64(0.1),
        deserialize_str => visit_str("a"),
        deserialize_string => visit_str("a"),
        deserialize_bytes => visit_bytes(BYTES),
        deserialize_byte_buf => visit_bytes(BYTES),
    }

    serde::forward_to_deserialize_any! { i8 i16 f32 char identifier }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(de::Error::custom(format!("the sampler has no value of {}", type_name::<V::Value>())))
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.element() {
            Some(element) => visitor.visit_some(element),
            None => visitor.visit_none(),
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(SeqDeserializer::new(self.element().into_iter()))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(MapDeserializer::new(self.element().zip(self.element()).into_iter()))
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_seq(SeqDeserializer::new(repeat_n(self, length)))
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let mut entries: Vec<_> = fields.iter().map(|field| (*field, self)).collect();
        // Each of our structs must ignore the fields that a later version adds.
        if name != "Duration" {
            entries.push(("field_of_a_later_version", self));
        }
        visitor.visit_map(MapDeserializer::new(entries.into_iter()))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let index =
            self.search.borrow_mut().choose_variant(type_name::<V::Value>(), variants.len());
        visitor.visit_enum(Variant { name: variants[index], content: self })
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

struct Variant<'a> {
    name: &'static str,
    content: Sampler<'a>,
}

impl<'de, 'a> EnumAccess<'de> for Variant<'a> {
    type Error = Error;
    type Variant = Sampler<'a>;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Sampler<'a>), Error> {
        let name = de::value::StrDeserializer::<Error>::new(self.name);
        Ok((seed.deserialize(name)?, self.content))
    }
}

impl<'de> VariantAccess<'de> for Sampler<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_struct("", fields, visitor)
    }
}
