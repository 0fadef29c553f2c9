//! Translates the `--container-…` options of Slurm's Pyxis plugin.

use crate::Failure;
use crate::slurm::context::variable;
use crate::slurm::options::{Opt, Options};
use drigs_client::api::step::StepContainer;
use drigs_client::spec::{self, Draft, container_home};
use drigs_core::model::Container;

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

/// Returns the container of a step that runs `command` in an image of its own.
pub fn of_step(options: &Options, command: &[String]) -> Result<StepContainer, Failure> {
    let mut draft = Draft::default();
    translate(options, &std::env::current_dir()?.to_string_lossy(), &mut draft)?;
    let (image, volumes) = (draft.container.image.unwrap_or_default(), draft.container.volumes);
    let names = options.text(Opt::ContainerEnv).into_iter().flat_map(|list| list.split(','));
    // The worker knows only the home of the job's account.
    let has_home =
        variable("HOME").is_some_and(|it| container_home::mounted(&volumes, &it) == Some(it));
    let names = names.chain(has_home.then_some("HOME"));
    Ok(StepContainer {
        container: Container { image, volumes, ..Container::default() },
        command: command.to_vec(),
        working_dir: draft.working_dir,
        variables: names.map(str::to_owned).collect(),
    })
}

/// Converts an image name of the form `[docker://][USER@][REGISTRY#]IMAGE[:TAG]` to Docker's form, and makes a path absolute.
pub fn image(text: &str) -> Result<String, String> {
    let directory = std::env::current_dir().unwrap_or_default();
    let name = text.strip_prefix("dockerd://").unwrap_or(text);
    let name = spec::image(name, directory.to_str().filter(|it| !it.is_empty()))?;
    Ok(match name.split_once('#').filter(|_| !name.starts_with('/')) {
        Some((registry, path)) => {
            format!("{}/{path}", registry.rsplit('@').next().unwrap_or(registry))
        }
        None => name,
    })
}

/// Returns the error for a step that names another image than its job.
pub fn step_image_error() -> Failure {
    Failure::failed(
        "a job in a container cannot start a step in another image: give --container-image only to `srun`, or give the same image to both",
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
        assert_eq!(image("/images/./a#1.sqsh").unwrap(), "/images/a#1.sqsh");
    }
}
