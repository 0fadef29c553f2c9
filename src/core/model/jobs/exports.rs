//! Decides which exported variables travel with a job. `python/drigs/exports.py` and `docs/reference/job-variables.md` have the same lists.
//!
//! In a list, a `*` at the start or the end of a name stands for any text.

use serde::{Deserialize, Serialize};

use crate::model::{
    JobId, JobSpec, is_default,
    submit_context::{self, CAPTURED_PREFIX, SEALED_VARIABLES, SHELL_VARIABLES, Variables},
};

/// Variables that describe the machine or the login, besides those that even `--export ALL` leaves out.
pub const MACHINE: &str = "CUDA_VISIBLE_DEVICES NVIDIA_VISIBLE_DEVICES CUDA_DEVICE_ORDER CUDA_MPS_* NCCL_IB_HCA *_SOCKET_IFNAME \
    TMPDIR TMP DOCKER_HOST KRB5CCNAME XAUTHORITY TERM TERM_* TMUX TMUX_PANE STY *_proxy *_PROXY SSL_CERT_* *_CA_BUNDLE *_CA_CERTS \
    PIP_CERT GIT_SSL_CAINFO NODE_RANK PET_*";
/// Search paths and cache locations, which are valid only where the submitter's files are.
pub const PATHS: &str = "PATH PYTHONPATH PYTHONHOME PYTHONUSERBASE LD_* LIBRARY_PATH CPATH PKG_CONFIG_PATH CMAKE_PREFIX_PATH CUDA_HOME CUDA_PATH \
    JAVA_HOME NLTK_DATA VIRTUAL_ENV UV_PROJECT_ENVIRONMENT UV_PYTHON_INSTALL_DIR CONDA_* MAMBA_* PIXI_* PYENV_* BASH_ENV XDG_* HF_HOME HF_HUB_CACHE \
    HF_DATASETS_CACHE TRANSFORMERS_CACHE TORCH_HOME TORCH_EXTENSIONS_DIR KERAS_HOME TRITON_HOME *_CACHE_DIR";
/// The words that mark a name as that of a credential.
pub const CREDENTIAL_WORDS: &str = "TOKEN KEY SECRET PASSWORD";
/// The exported variables that builds get.
pub const FOR_BUILDS: &str = "CC CXX CFLAGS CXXFLAGS CPPFLAGS LDFLAGS CMAKE_ARGS CMAKE_BUILD_TYPE FORCE_CMAKE FORCE_CUDA TORCH_CUDA_ARCH_LIST \
    NVCC_APPEND_FLAGS NVCC_PREPEND_FLAGS FLASH_ATTENTION_* DS_BUILD_* SETUPTOOLS_SCM_* UV_INDEX UV_INDEX_URL UV_DEFAULT_INDEX UV_EXTRA_INDEX_URL \
    UV_INDEX_STRATEGY UV_TORCH_BACKEND UV_NO_BUILD_ISOLATION PIP_INDEX_URL PIP_EXTRA_INDEX_URL";

/// The names of the exported variables that a job does not get. A job without this record has `--export ALL` or `NONE`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LeftBehind {
    pub credentials: Vec<String>,
    pub machine: Vec<String>,
    /// The variables that did travel, in a job that release 0.7.0 has stored.
    #[serde(skip_serializing_if = "is_default")]
    values: Variables,
}

/// A job's exported variables as the controllers store them: `KEY:DIGEST:BODY`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sealed<'a> {
    pub key_id: &'a str,
    /// A keyed hash of the job's owner and the variables.
    pub digest: &'a str,
    /// The ciphertext, or `@JOB` if an earlier job has that.
    pub body: &'a str,
}

/// Whether `list` has `name`.
pub fn is_listed(list: &str, name: &str) -> bool {
    list.split(' ').any(|it| match (it.strip_prefix('*'), it.strip_suffix('*')) {
        (Some(end), _) => name.ends_with(end),
        (None, Some(start)) => name.starts_with(start),
        (None, None) => name == it,
    })
}

/// Adds the `shell`'s variables to a job's `env`, unless the job sets them itself. `keeps_paths` says whether [`PATHS`] travel.
pub fn add(env: &mut Variables, shell: &Variables, keeps_paths: bool) {
    let mut left = LeftBehind::default();
    for (name, value) in shell.iter().filter(|it| submit_context::is_capturable(it.0)) {
        if env.contains_key(name) {
            continue;
        } else if is_listed(MACHINE, name) || !keeps_paths && is_path(name, value) {
            left.machine.push(name.clone());
        } else if is_credential(name, value) || submit_context::contains_token(value, shell) {
            left.credentials.push(name.clone());
        } else {
            env.insert(format!("{CAPTURED_PREFIX}{name}"), submit_context::escape(value));
        }
    }
    left.write(env);
}

/// Removes the [`PATHS`] that [`add`] has put into `env`.
pub fn remove_paths(env: &mut Variables) {
    let Some(mut left) = LeftBehind::of(env) else { return };
    let paths = submit_context::captured(env).filter(|(name, value)| is_path(name, value));
    for (name, _) in Vec::from_iter(paths) {
        env.remove(&format!("{CAPTURED_PREFIX}{name}"));
        left.values.remove(&name);
        left.machine.push(name);
    }
    left.machine.sort_unstable();
    left.write(env);
}

/// Removes and returns the entries of `env` that are stored encrypted.
pub fn take(env: &mut Variables) -> Variables {
    let is_exported = |name: &str| name.starts_with(CAPTURED_PREFIX) || name == SHELL_VARIABLES;
    let (exported, others) = std::mem::take(env).into_iter().partition(|it| is_exported(&it.0));
    *env = others;
    exported
}

/// A `PYTHONPATH` of relative entries is valid in a copy of the directory too.
fn is_path(name: &str, value: &str) -> bool {
    let is_absolute = |it: &str| it.starts_with(['/', '\\']);
    is_listed(PATHS, name) && (name != "PYTHONPATH" || value.split(':').any(is_absolute))
}

fn is_credential(name: &str, value: &str) -> bool {
    let has_password = |rest: &str| {
        let authority = rest.split(['/', ' ']).next().unwrap_or(rest);
        authority.rsplit_once('@').is_some_and(|(user, _)| user.contains(':'))
    };
    let mut words = name.split(|it: char| !it.is_ascii_alphanumeric());
    words.any(|it| is_listed(CREDENTIAL_WORDS, &it.to_ascii_uppercase()))
        || value.split("://").skip(1).any(has_password)
}

impl LeftBehind {
    pub fn of(env: &Variables) -> Option<LeftBehind> {
        serde_json::from_str(env.get(SHELL_VARIABLES)?).ok()
    }

    /// Returns the record of a job, without the names that the job gets in another way.
    pub fn of_job(spec: &JobSpec) -> LeftBehind {
        let mut left = LeftBehind::of(&spec.env).unwrap_or_default();
        let is_given =
            |name: &String| spec.env.contains_key(name) || spec.remote().secrets.contains(name);
        left.credentials.retain(|it| !is_given(it));
        left.machine.retain(|it| !is_given(it));
        LeftBehind { values: Variables::new(), ..left }
    }

    /// Returns one line for each list that has names.
    pub fn lines(&self) -> Vec<String> {
        let lists =
            [("credentials", &self.credentials), ("settings of your machine", &self.machine)];
        let lists = lists.into_iter().filter(|it| !it.1.is_empty());
        lists.map(|(kind, names)| format!("{} ({kind})", names.join(" "))).collect()
    }

    fn write(&self, env: &mut Variables) {
        let json = serde_json::to_string(self).expect("a struct has a JSON form");
        env.insert(SHELL_VARIABLES.to_owned(), json);
    }
}

impl<'a> Sealed<'a> {
    pub fn of(spec: &'a JobSpec) -> Option<Sealed<'a>> {
        let (key_id, rest) = spec.env.get(SEALED_VARIABLES)?.split_once(':')?;
        rest.split_once(':').map(|(digest, body)| Sealed { key_id, digest, body })
    }

    /// Returns the job that has the ciphertext, unless that is this one.
    pub fn holder(&self) -> Option<JobId> {
        self.body.strip_prefix('@')?.parse().ok().map(JobId)
    }

    pub fn to_text(self) -> String {
        format!("{}:{}:{}", self.key_id, self.digest, self.body)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables(text: &str) -> Variables {
        let pairs = text.split_whitespace().filter_map(|it| it.split_once('='));
        pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    fn names(env: &Variables) -> String {
        Vec::from_iter(submit_context::captured(env).map(|it| it.0)).join(" ")
    }

    #[test]
    fn only_the_listed_variables_stay_behind() {
        let travelling = "DATA_PATH=/d MONKEY=1 PYTHONPATH=src:. SEED=7 TOKENIZERS_PARALLELISM=0 URL=http://a:80/b@c USE_CACHE=1 V=ssh://git@h";
        let credentials = "AWS_SECRET_ACCESS_KEY=1 COPY=0123456789abcdef DB=pg://a:b@h/d HF_TOKEN=1 my_password=1";
        let others = "https_proxy=p TMPDIR=/t HF_HOME=/h PATH=/bin HOME=/home DRIGS_TOKEN=0123456789abcdef SET=shell";
        let (shell, mut env) =
            (variables(&[travelling, credentials, others].join(" ")), variables("SET=job"));
        let mut with_paths = env.clone();
        add(&mut env, &shell, false);
        assert_eq!(Variables::from_iter(submit_context::captured(&env)), variables(travelling));
        let left = LeftBehind::of(&env).unwrap();
        assert_eq!(left.credentials, Vec::from_iter(variables(credentials).into_keys()));
        assert_eq!(left.machine, ["HF_HOME", "PATH", "TMPDIR", "https_proxy"]);

        add(&mut with_paths, &shell, true);
        assert!(names(&with_paths).contains("HF_HOME MONKEY PATH"));
        remove_paths(&mut with_paths);
        assert_eq!(with_paths, env);
        assert_eq!((take(&mut env).len(), env), (9, variables("SET=job")));
    }

    #[test]
    fn a_job_of_the_previous_release_keeps_its_variables() {
        let record = r#"{"values":{"PATH":"/a","WANDB_MODE":"offline"},"access":{},"code":[]}"#;
        let mut env = Variables::from([(SHELL_VARIABLES.to_owned(), record.to_owned())]);
        assert_eq!(names(&env), "PATH WANDB_MODE");
        remove_paths(&mut env);
        assert_eq!(names(&env), "WANDB_MODE");
    }
}
