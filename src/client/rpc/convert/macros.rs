//! Macros that generate the conversions between a Rust type and its protobuf message (the `Wire` trait) from one list of fields.
//! They need `Wire`, `Malformed` and `proto` in scope.
//!
//! A field is written `name`, or `name: proto_name` if the names differ. The field's Rust and protobuf types select its conversion.
//! Adding `where check` validates the decoded value with the function `check` (see `checks.rs`). Fields are decoded in the order
//! listed. Omitting a field of either type is a compile error.

/// Implements `Wire`, the trait that converts a Rust type to and from protobuf, from one expression that encodes and one that
/// decodes. Also implements it for an `Option` of the protobuf type, because prost generates an `Option` even for a required
/// message field.
macro_rules! convert {
    (
        $model:ty, $proto:ty,
        |$value:pat_param| $encode:expr,
        |$message:pat_param, $field:pat_param| $decode:expr $(,)?
    ) => {
        impl Wire<$proto> for $model {
            fn to_proto(&self) -> $proto {
                let $value = self;
                $encode
            }

            fn from_proto($message: $proto, $field: &'static str) -> Result<Self, Malformed> {
                $decode
            }
        }

        impl Wire<Option<$proto>> for $model {
            fn to_proto(&self) -> Option<$proto> {
                Some(Wire::<$proto>::to_proto(self))
            }

            fn from_proto(value: Option<$proto>, field: &'static str) -> Result<Self, Malformed> {
                Wire::<$proto>::from_proto(value.ok_or(Malformed::Missing(field))?, field)
            }
        }
    };
}

/// Generates the conversions between a Rust type and the protobuf message `proto::$proto`.
macro_rules! message {
    // A struct. `in` gives a prefix for field names in errors, and `with` computes a field that is not sent.
    ($model:ident <=> $($proto:ident)::+ $(in $prefix:literal)? { $($fields:tt)* } $(with $name:ident = $value:expr)?) => {
        message!(@impl $model, $($proto)::+, concat!($($prefix)?), { $($fields)* },
            fields!(bind [$model] [$($name: _)?] { $($fields)* }),
            fields!(bind [$model] [$($name: $value)?] { $($fields)* }));
    };
    // A pair of a struct and one more value, flattened into one message.
    ($model:ident + $other:ident <=> $($proto:ident)::+ { $($fields:tt)* } + $extra:ident $(where $check:expr)?) => {
        message!(@impl ($model, $other), $($proto)::+, "", { $extra $(where $check)?, $($fields)* },
            (fields!(bind [$model] [] { $($fields)* }), $extra),
            (fields!(bind [$model] [] { $($fields)* }), $extra));
    };
    // A tuple with one element for each field.
    (($($element:ty),*) <=> $proto:ident { $($name:ident $(where $check:expr)?),* $(,)? }) => {
        message!(@impl ($($element,)*), $proto, "", { $($name $(where $check)?),* }, ($($name,)*), ($($name,)*));
    };
    (@impl $model:ty, $($proto:ident)::+, $prefix:expr, $fields:tt, $pattern:pat_param, $value:expr) => {
        convert!(
            $model, proto::$($proto)::+,
            |$pattern| fields!(encode [$($proto)::+] [] $fields),
            |_message, _| Ok(fields!(decode [_message, $prefix] [$value] $fields))
        );
    };
}

/// Generates the conversions between a Rust type and a protobuf message that wraps it in a single field, such as a list or a
/// `oneof`.
macro_rules! wrapper {
    ($model:ty => $proto:ident.$field:ident) => {
        convert!(
            $model,
            proto::$proto,
            |value| proto::$proto { $field: Wire::to_proto(value) },
            |message, _| {
                let field = concat!(stringify!($proto), ".", stringify!($field));
                Wire::from_proto(message.$field, field)
            }
        );
    };
}

/// Maps an enum to a `oneof` whose variants have the same names. A variant is written as:
///
/// - `Name()` if it has no data;
/// - `Name(value)` if it has one unnamed field;
/// - `Name[field]` if its one named field is the whole payload;
/// - `Name { fields }` if the payload is a nested message that is also called `Name`.
macro_rules! oneof {
    ($model:ident <=> $module:ident::$kind:ident { $($name:ident $shape:tt),+ $(,)? }) => {
        convert!(
            $model, proto::$module::$kind,
            |value| match value {
                $(oneof!(@bind $name $shape) => proto::$module::$kind::$name(oneof!(@encode $module $name $shape)),)+
            },
            |kind, _| Ok(match kind {
                $(proto::$module::$kind::$name(_payload) => oneof!(@decode _payload $name $shape),)+
            })
        );
    };
    (@bind $name:ident ()) => { Self::$name };
    (@bind $name:ident ($value:ident $($check:tt)*)) => { Self::$name($value) };
    (@bind $name:ident [$field:ident]) => { Self::$name { $field } };
    (@bind $name:ident $fields:tt) => { fields!(bind [Self::$name] [] $fields) };

    (@encode $module:ident $name:ident ()) => { Default::default() };
    (@encode $module:ident $name:ident ($value:ident $($check:tt)*)) => { Wire::to_proto($value) };
    (@encode $module:ident $name:ident [$field:ident]) => { Wire::to_proto($field) };
    // prost boxes recursive messages, so the payload may need `into`.
    (@encode $module:ident $name:ident $fields:tt) => { fields!(encode [$module::$name] [] $fields).into() };

    (@decode $payload:ident $name:ident ()) => { Self::$name };
    (@decode $payload:ident $name:ident ($value:ident $(where $check:expr)?)) => {
        Self::$name(fields!(@value $payload, stringify!($value) $(, $check)?))
    };
    (@decode $payload:ident $name:ident [$field:ident]) => {
        Self::$name { $field: Wire::from_proto($payload, stringify!($field))? }
    };
    (@decode $payload:ident $name:ident $fields:tt) => {
        fields!(decode [$payload, concat!(stringify!($name), ".")] [oneof!(@bind $name $fields)] $fields)
    };
}

/// Maps an enum without data to the protobuf enum with the same name and variants.
macro_rules! enumeration {
    ($name:ident { $($variant:ident),+ $(,)? }) => {
        impl Wire<i32> for $name {
            fn to_proto(&self) -> i32 {
                match self {
                    $(Self::$variant => proto::$name::$variant.into(),)+
                }
            }

            fn from_proto(value: i32, field: &'static str) -> Result<Self, Malformed> {
                match proto::$name::try_from(value) {
                    $(Ok(proto::$name::$variant) => Ok(Self::$variant),)+
                    Ok(proto::$name::Unspecified) => Err(Malformed::Missing(field)),
                    Err(_) => Err(Malformed::UnknownValue { field, value }),
                }
            }
        }
    };
}

/// Helper macro that expands a list of fields for the protobuf conversion macros. It has three modes: `bind` converts between the
/// Rust value and one local variable per field, `encode` builds the protobuf message from those variables, and `decode` reads them
/// from the message.
macro_rules! fields {
    // Repeats each name after its optional proto name, so that the second identifier is always the proto name.
    ($mode:ident $first:tt $second:tt { $($name:ident $(: $proto:ident)? $(where $check:expr)?),* $(,)? }) => {
        fields!(@$mode $first $second $([$name $($proto)? $name; $($check)?])*)
    };
    (@bind [$($path:tt)+] [$($rest:tt)*] $([$name:ident $($_:tt)*])*) => {
        $($path)+ { $($name,)* $($rest)* }
    };
    (@encode [$($path:tt)+] [] $([$name:ident $proto:ident $($_:tt)*])*) => {
        proto::$($path)+ { $($proto: Wire::to_proto($name)),* }
    };
    (@decode [$message:ident, $prefix:expr] [$result:expr] $([$name:ident $proto:ident $($_:ident)?; $($check:expr)?])*) => {{
        $(let $name = fields!(@value $message.$proto, concat!($prefix, stringify!($proto)) $(, $check)?);)*
        $result
    }};
    (@value $value:expr, $field:expr $(, $check:expr)?) => {
        Wire::from_proto($value, $field)$(.and_then(|value| $check(value, $field)))??
    };
}
