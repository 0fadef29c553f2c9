//! Translates the `--container-…` options of Slurm's Pyxis plugin.

use crate::Failure;
use crate::slurm::context::variable;
use crate::slurm::options::{Opt, Options};
use drigs_client::spec::{self, Draft};

/// Sets the job's image, mounts and working directory. Relative host paths count from `directory`. Returns warnings.
pub fn translate(
    options: &Options,
    directory: &str,
    draft: &mut Draft,
) -> Result<Vec<String>, Failure> {
    let Some(image) = options.parse(Opt::ContainerImage, image)? else {
        let needs_image = [Opt::ContainerMounts, Opt::ContainerWorkdir].into_iter();
        let given = needs_image.filter(|option| options.has(*option));
        return Ok(given
            .map(|it| format!("{} is ignored without --container-image", options.place(it)))
            .collect());
    };
    draft.container.image = Some(image);
    draft.working_dir = options.text(Opt::ContainerWorkdir).map(str::to_owned);
    if let Some(home) = variable("HOME").filter(|_| options.has(Opt::ContainerMountHome)) {
        draft.container.volumes.insert(home.clone(), home);
    }
    let invalid = |message| options.invalid(Opt::ContainerMounts, message);
    for mount in options.text(Opt::ContainerMounts).into_iter().flat_map(|list| list.split(',')) {
        let mut parts = mount.splitn(3, ':');
        let host = parts.next().filter(|host| !host.is_empty());
        let host =
            host.ok_or_else(|| invalid(format!("`{mount}` is not HOST-PATH[:CONTAINER-PATH]")))?;
        let host = spec::absolute(host, Some(directory)).map_err(invalid)?;
        let inside = parts.next().map_or_else(|| host.clone(), str::to_owned);
        let is_read_only =
            parts.next().is_some_and(|flags| flags.split('+').any(|flag| flag == "ro"));
        let inside = if is_read_only { inside + ":ro" } else { inside };
        if draft
            .container
            .volumes
            .insert(host.clone(), inside.clone())
            .is_some_and(|it| it != inside)
        {
            return Err(invalid(format!("`{host}` is mounted twice; mount each host path once")));
        }
    }
    Ok(Vec::new())
}

/// Converts an image name of the form `[docker://][USER@][REGISTRY#]IMAGE[:TAG]` to Docker's form.
pub fn image(text: &str) -> Result<String, String> {
    if text.starts_with(['/', '.']) || text.ends_with(".sqsh") || text.ends_with(".sif") {
        return Err(format!(
            "the image file `{text}` is not supported: name an image in a registry, or one that the workers' Docker has"
        ));
    }
    let name = text.strip_prefix("docker://").or(text.strip_prefix("dockerd://")).unwrap_or(text);
    Ok(match name.split_once('#') {
        Some((registry, path)) => {
            format!("{}/{path}", registry.rsplit('@').next().unwrap_or(registry))
        }
        None => name.to_owned(),
    })
}

/// Returns the error for a step that names another image than its job.
pub fn step_image_error() -> Failure {
    Failure::failed(
        "--container-image is not supported for a single step: give the same image to `sbatch` or `salloc`, and the whole job runs in it",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_names_get_dockers_form() {
        assert_eq!(
            image("docker://ann@example.org#lab/torch:2").unwrap(),
            "example.org/lab/torch:2"
        );
        assert_eq!(image("ubuntu@sha256:ab").unwrap(), "ubuntu@sha256:ab");
        assert!(image("./torch.sqsh").is_err());
    }
}
