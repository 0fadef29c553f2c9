//! Copies the submitter's environment into a job, as `--export`, `--export-file` and `--get-user-env` select it.

use std::{env, fs, io::Read as _};

use crate::Failure;
use crate::context::platform::{NO_EXPORT_ALL, Platform};
use crate::slurm::options::{Opt, Options, Program};
use crate::slurm::{node_defaults, variables, wrapper};
use drigs_core::model::submit_context::{self, CONDA_PREFIX, Export, VIRTUAL_ENV, Variables};
use drigs_core::model::{Collect as _, JobSpec};

/// Variables that select the submitter's GPUs. The worker sets them for the job's own GPUs.
const GPU_VARIABLES: [&str; 3] =
    ["CUDA_DEVICE_ORDER", "CUDA_VISIBLE_DEVICES", "NVIDIA_VISIBLE_DEVICES"];

/// The part of the submitter's environment that a job gets.
pub struct Exported {
    /// The environment variables to store in the job spec.
    pub env: Variables,
    /// If the job needs the variables of the user's login shell, the option that tells `drigs slurm job-wrapper` to load them.
    pub login: Option<&'static str>,
}

/// Selects the variables for a job. No variable that contains the submitter's access `token` is copied.
pub fn select(options: &Options, token: Option<&str>) -> Result<Exported, Failure> {
    let mut shell: Variables = env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .into_map();
    let list = options.text(Opt::Export).unwrap_or("ALL");
    let items = split(list);
    let has = |keyword: &str| items.iter().any(|item| item.eq_ignore_ascii_case(keyword));
    if has("ALL") && (has("NONE") || has("NIL")) {
        return Err(options.invalid(Opt::Export, "ALL and NONE conflict; use only one"));
    }
    let mut assigned: Variables = items.iter().filter_map(|item| assignment(item)).into_map();
    let from_file = options.parse(Opt::ExportFile, read_file)?;
    let is_all = has("ALL") && (from_file.is_none() || options.has(Opt::Export));
    assigned.extend(from_file.into_iter().flatten());
    let is_laptop = Platform::current()? == Platform::Laptop;
    if is_laptop && is_all && options.has(Opt::Export) {
        return Err(options.invalid(Opt::Export, NO_EXPORT_ALL));
    }
    shell.retain(|name, _| (is_all && !is_laptop) || items.contains(name));
    node_defaults::remove_from(&mut shell);
    shell.extend(assigned.clone());
    shell.retain(|name, _| !GPU_VARIABLES.contains(&name.as_str()));
    if let Some(path) = shell.get_mut("PATH") {
        let dirs = path.split(':').filter(|dir| !dir.ends_with(wrapper::COMMANDS_DIR));
        *path = dirs.collect::<Vec<_>>().join(":");
    }
    let needs_login =
        options.has(Opt::GetUserEnv) || !(is_all || has("NIL") || options.has(Opt::ExportFile));
    let login = if shell.contains_key("PATH") { wrapper::LOGIN } else { wrapper::LOGIN_WITH_PATH };
    if options.program == Program::Sbatch && !list.eq_ignore_ascii_case("ALL") {
        shell.insert(wrapper::EXPORT_LIST.to_owned(), list.to_owned());
    }
    let env = encode(shell, &assigned, token);
    check_size(&env)?;
    Ok(Exported {
        env,
        login: (needs_login && options.program == Program::Sbatch).then_some(login),
    })
}

/// Returns the job spec variables that pass some of the submitter's variables (`names`, comma-separated) into a container.
/// Variables whose names end in `PATH` are set directly in the spec, because containers ignore them in a captured shell
/// environment.
pub fn for_container(names: &str, token: Option<&str>) -> Variables {
    let copy = |name: &str| Some((name.to_owned(), env::var(name).ok()?));
    let named = names.split(',').filter(|name| !name.is_empty()).filter_map(copy);
    let (mut paths, others): (Variables, Variables) =
        named.partition(|(name, _)| name.ends_with("PATH"));
    paths.retain(|_, value| is_plain(value, token));
    paths.extend(encode(others, &Variables::new(), token));
    paths
}

/// Encodes the submitter's environment for storage in a job spec.
///
/// Most variables go into the captured shell environment, which other users cannot read. That capture omits `SLURM_*` and variables
/// such as `HOME`, so if the user set those explicitly, they are stored as ordinary job variables.
fn encode(mut shell: Variables, assigned: &Variables, token: Option<&str>) -> Variables {
    shell.extend(token.map(|token| (String::from("DRIGS_TOKEN"), token.to_owned())));
    let mut env = Variables::new();
    submit_context::capture(&mut env, &shell, Export::All);
    // The exported `PATH` already selects the Python environment.
    env.retain(|name, _| name != VIRTUAL_ENV && name != CONDA_PREFIX);
    let captured: Variables = submit_context::captured(&env).into_map();
    let is_users = |name: &String| {
        let is_own_slurm_variable = name.starts_with("SLURM_") && !variables::is_descriptive(name);
        (is_own_slurm_variable || assigned.contains_key(name)) && !name.starts_with("DRIGS_")
    };
    shell.retain(|name, value| {
        is_users(name) && !captured.contains_key(name) && is_plain(value, token)
    });
    env.extend(shell);
    env
}

/// Fails if the variables do not fit in a job, and names the largest.
fn check_size(env: &Variables) -> Result<(), Failure> {
    let size = |(name, value): &(&String, &String)| name.len() + 1 + value.len();
    let Some(largest) = env.iter().max_by_key(size) else { return Ok(()) };
    if size(&largest) <= JobSpec::MAX_WORD
        && env.iter().map(|it| size(&it)).sum::<usize>() <= JobSpec::MAX_SIZE
    {
        return Ok(());
    }
    let name = largest.0.strip_prefix("DRIGS_EXPORT_").unwrap_or(largest.0);
    Err(Failure::failed(format!(
        "the environment exceeds the limit of 128K for one variable or 1M for all; unset the largest, `{name}`, or select variables with --export"
    )))
}

/// Whether a value can be stored plainly in a job: it has no control characters and does not reveal the access token.
fn is_plain(value: &str, token: Option<&str>) -> bool {
    !value.contains(char::is_control) && token.is_none_or(|token| !value.contains(token))
}

/// Splits the list of `--export` at the commas outside quotes, and removes the quotes.
fn split(list: &str) -> Vec<String> {
    let (mut items, mut item, mut quote) = (Vec::new(), String::new(), None);
    for (index, c) in list.char_indices() {
        let starts_value = item.is_empty() || item.ends_with('=');
        match (quote, c) {
            (None, ',') => items.push(std::mem::take(&mut item)),
            (None, '"' | '\'') if starts_value && list[index + 1..].contains(c) => quote = Some(c),
            (Some(open), _) if open == c => quote = None,
            _ => item.push(c),
        }
    }
    items.push(item);
    items
}

fn assignment(item: &str) -> Option<(String, String)> {
    item.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()))
}

/// Reads assignments that are separated by NUL bytes from a file, or from the open file descriptor with this number.
fn read_file(name: &str) -> Result<Variables, String> {
    let path =
        if name.parse::<u32>().is_ok() { format!("/dev/fd/{name}") } else { name.to_owned() };
    let mut text = String::new();
    fs::File::open(path)
        .and_then(|file| file.take(JobSpec::MAX_SIZE as u64 + 1).read_to_string(&mut text))
        .map_err(|error| format!("cannot read `{name}`: {error}"))?;
    match text.len() > JobSpec::MAX_SIZE {
        true => Err(format!("`{name}` is larger than the limit of 1 MiB")),
        false => Ok(text.split('\0').filter_map(assignment).into_map()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_protect_commas() {
        assert_eq!(split(r#"ALL,A='1,2',"B=x,y",C=it's"#), ["ALL", "A=1,2", "B=x,y", "C=it's"]);
    }

    #[test]
    fn the_token_and_the_variables_of_another_job_stay_behind() {
        let token = "0123456789abcdef";
        let parse = |text: &str| text.split(' ').filter_map(assignment).collect::<Variables>();
        let shell = parse(&format!(
            "A=1 HOME=/h USER=u SLURM_MINE=2 SLURM_JOB_ID=3 B=x{token} SLURM_B={token}"
        ));
        let env = encode(shell, &parse("HOME=/h DRIGS_TOKEN=1"), Some(token));
        assert_eq!(env, parse("DRIGS_EXPORT_A=1 HOME=/h SLURM_MINE=2"));
    }
}
