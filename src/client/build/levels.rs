//! Checks `proto/request-levels.txt` against the protocol, and generates the tables of `rpc::level`.

use std::collections::BTreeMap;

use super::prost_reflect::{DescriptorPool, Kind, MessageDescriptor};

const PACKAGE: &str = "drigs.v1.";
/// The clients' services besides `Controller`. They have no checked calls.
const OTHER_SERVICES: [&str; 4] = ["Blobs", "Discovery", "MachineAdmin", "Streams"];

/// The level of each field, by its full name. A field that needs no check has 0.
type Levels = BTreeMap<String, u32>;

pub fn generate(pool: &DescriptorPool, table: &str) -> Result<String, String> {
    let levels = parse(table)?;
    let methods = |name: &str| {
        let service = pool.get_service_by_name(&format!("{PACKAGE}{name}"));
        Vec::from_iter(service.expect("the service is released").methods())
    };
    let (mut messages, mut others) = (Vec::new(), Vec::new());
    let mut code = String::from("fn request_of(method: Method) -> usize { match method {\n");
    for method in methods("Controller") {
        code +=
            &format!("Method::{} => {},\n", method.name(), collect(method.input(), &mut messages));
    }
    code += "} }\nstatic MESSAGES: &[&[Field]] = &[\n";
    for message in &messages {
        code += "&[\n";
        for field in message.fields() {
            let inner = messages.iter().position(|it| Some(it) == field.kind().as_message());
            let (number, name, level) =
                (field.number(), field.name(), level_of(field.full_name(), &levels)?);
            code += &format!(
                "Field {{ number: {number}, name: {name:?}, level: {level}, message: {inner:?} }},\n"
            );
        }
        code += "],\n";
    }
    for method in OTHER_SERVICES.into_iter().flat_map(methods) {
        collect(method.input(), &mut others);
    }
    others.iter().try_for_each(|it| check_without_header(it, &levels))?;
    Ok(code + "];\n")
}

fn parse(table: &str) -> Result<Levels, String> {
    let mut levels = Levels::new();
    for line in table.lines().filter(|it| !it.is_empty() && !it.starts_with('#')) {
        let invalid = || format!("expected `LEVEL MESSAGE FIELD...`, found `{line}`");
        let [level, message, fields @ ..] = &Vec::from_iter(line.split_whitespace())[..] else {
            return Err(invalid());
        };
        let level = if ["base", "hint"].contains(level) {
            0
        } else {
            level.parse().map_err(|_| invalid())?
        };
        levels.extend(fields.iter().map(|field| (format!("{PACKAGE}{message}.{field}"), level)));
    }
    Ok(levels)
}

fn level_of(field: &str, levels: &Levels) -> Result<u32, String> {
    levels.get(field).copied().ok_or_else(|| {
        format!("`{field}` has no feature level, so an older controller would ignore it; list it")
    })
}

/// Adds a message and those within it to `found`, and returns its index.
fn collect(message: MessageDescriptor, found: &mut Vec<MessageDescriptor>) -> usize {
    if let Some(index) = found.iter().position(|it| *it == message) {
        return index;
    }
    let index = found.len();
    found.push(message.clone());
    for field in message.fields().filter(|it| !it.is_map()) {
        if let Kind::Message(inner) = field.kind() {
            collect(inner, found);
        }
    }
    index
}

/// Allows a message to grow only by the cases of a `oneof`, which an older controller rejects as missing.
fn check_without_header(message: &MessageDescriptor, levels: &Levels) -> Result<(), String> {
    for field in message.fields() {
        if level_of(field.full_name(), levels)? > 0
            && field.containing_oneof().is_none_or(|it| it.is_synthetic())
        {
            return Err(format!(
                "an older controller would ignore `{}`, because its service has no version check; add a call or a case of a `oneof` instead",
                field.full_name()
            ));
        }
    }
    Ok(())
}
