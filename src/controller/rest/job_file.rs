//! The OpenAPI schema of a job file, generated from the field table in [`spec`].

use std::collections::BTreeSet;

use serde_json::json;
use utoipa::openapi::{
    KnownFormat, Ref, RefOr, SchemaFormat,
    schema::{
        AdditionalProperties, ArrayBuilder, ObjectBuilder, OneOfBuilder, Schema, SchemaType, Type,
    },
};
use utoipa::{PartialSchema, ToSchema};

use drigs_client::spec::{self, Kind};
use drigs_core::model::Collect as _;

/// The path of the only required key in a job file, `execution.entrypoint`.
const REQUIRED: [&str; 2] = ["execution", "entrypoint"];

#[derive(Debug, serde::Deserialize)]
pub struct JobFile;

impl PartialSchema for JobFile {
    fn schema() -> RefOr<Schema> {
        let description = "A job file. Sizes are numbers of bytes or strings with a 1024-based unit (`16GB`). \
                           Durations are strings with a unit (`90s`, `4h`).";
        let example = json!({"name": "train", "resources": {"gpus": 1}, "execution": {"entrypoint": "python3 train.py"}});
        let add = |object, name| with_reference(object, name, Ref::from_schema_name(title(name)));
        let object = sections().into_iter().fold(section(""), add);
        object.description(Some(description)).examples([example]).into()
    }
}

impl ToSchema for JobFile {
    fn schemas(schemas: &mut Vec<(String, RefOr<Schema>)>) {
        schemas.extend(sections().into_iter().map(|name| (title(name), section(name).into())));
        for (name, other) in [("Nodes", u32::schema()), ("Entrypoint", Vec::<String>::schema())] {
            let either = OneOfBuilder::new().item(other).item(String::schema());
            schemas.push((name.to_owned(), either.into()));
        }
    }
}

fn sections() -> BTreeSet<&'static str> {
    spec::keys().filter_map(|(_, key)| Some(key.path.split_once('.')?.0)).into_set()
}

/// Returns a section's schema name: `Runtime` for `runtime`.
fn title(section: &str) -> String {
    section[..1].to_uppercase() + &section[1..]
}

/// Builds the OpenAPI schema of one job file section, such as `resources`. An empty name selects the top-level keys.
fn section(section: &str) -> ObjectBuilder {
    let closed = Some(AdditionalProperties::FreeForm(false));
    spec::keys().fold(ObjectBuilder::new().additional_properties(closed), |object, (_, key)| {
        let (parent, name) = key.path.rsplit_once('.').unwrap_or(("", key.path));
        if parent == section { with_key(object, name, key.kind, key.help) } else { object }
    })
}

fn with_key(object: ObjectBuilder, name: &str, kind: Kind, help: &str) -> ObjectBuilder {
    let nullable = |base| SchemaType::from_iter([base, Type::Null]);
    let typed = |base| ObjectBuilder::new().schema_type(nullable(base)).description(Some(help));
    let number = |base, format| typed(base).format(Some(SchemaFormat::KnownFormat(format)));
    let count = |format| number(Type::Integer, format).minimum(Some(0));
    let map =
        || typed(Type::Object).property_names(Some(ObjectBuilder::new().schema_type(Type::String)));
    let schema = match kind {
        Kind::Bool => typed(Type::Boolean),
        Kind::Count => count(KnownFormat::Int32),
        Kind::CountUpTo(max) => count(KnownFormat::Int32).maximum(Some(max)),
        Kind::ByteCount => count(KnownFormat::Int64),
        Kind::Number => number(Type::Number, KnownFormat::Double),
        Kind::Text => typed(Type::String),
        Kind::TextMap => map().additional_properties(Some(String::schema())),
        Kind::TextListMap => {
            map().additional_properties(Some(ArrayBuilder::new().items(String::schema())))
        }
        Kind::IntegerMap => map().additional_properties(Some(i64::schema())),
        Kind::TextList | Kind::CountList => {
            let item =
                if matches!(kind, Kind::TextList) { String::schema() } else { u32::schema() };
            let list = ArrayBuilder::new().schema_type(nullable(Type::Array));
            return object.property(name, list.items(item).description(Some(help)));
        }
        Kind::Named(schema) => {
            let mut target = Ref::from_schema_name(schema);
            help.clone_into(&mut target.description);
            return with_reference(object, name, target);
        }
    };
    object.property(name, schema)
}

fn with_reference(object: ObjectBuilder, name: &str, target: Ref) -> ObjectBuilder {
    let null = ObjectBuilder::new().schema_type(Type::Null);
    match REQUIRED.contains(&name) {
        true => object.property(name, target).required(name),
        false => object.property(name, OneOfBuilder::new().item(target).item(null)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_of_a_job_file_is_described() {
        let mut schemas = vec![(String::new(), JobFile::schema())];
        JobFile::schemas(&mut schemas);
        let mut described = BTreeSet::new();
        for (name, schema) in schemas {
            let RefOr::T(Schema::Object(object)) = schema else { continue };
            let prefix = if name.is_empty() { name } else { name.to_lowercase() + "." };
            described.extend(object.properties.keys().map(|key| format!("{prefix}{key}")));
        }
        assert_eq!(described, spec::known_keys().into_iter().collect());
    }
}
