//! `sinfo`: lists partitions and the states of their nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use clap::Parser;

use super::args::{self, CommonArgs, load_error};
use super::cluster::{Cluster, NodeInfo, NodeState};
use super::format::{Format, Order};
use super::node_fields::{FIELDS, MINIMUMS, NodeGroup, PARTITION, TOTALS};
use super::units::date_line;
use crate::Failure;
use crate::slurm::context::{Context, now, variable};
use crate::slurm::hostlist;
use drigs_client::api::QueueView;
use drigs_core::model::Sort as _;

/// List partitions and nodes
#[derive(Debug, Parser)]
struct SinfoArgs {
    /// Only these partitions
    #[arg(short, long, value_name = "LIST", value_delimiter = ',')]
    partition: Vec<String>,
    /// Only these nodes
    #[arg(short, long, value_name = "HOSTS")]
    nodes: Option<String>,
    /// Only nodes in these states: idle, mixed, allocated, draining, drained or down
    #[arg(short = 't', long, value_name = "LIST", value_delimiter = ',')]
    states: Vec<String>,
    /// Only unreachable nodes
    #[arg(short, long)]
    dead: bool,
    /// Only reachable nodes
    #[arg(short, long)]
    responding: bool,
    /// Print one line for each node and partition
    #[arg(short = 'N', long = "Node")]
    by_node: bool,
    /// Print one line for each partition
    #[arg(short, long)]
    summarize: bool,
    /// List the nodes that take no jobs, with the reasons
    #[arg(short = 'R', long)]
    list_reasons: bool,
    /// Print more columns
    #[arg(short, long)]
    long: bool,
    /// Print nodes with different CPUs or memory on different lines
    #[arg(short, long)]
    exact: bool,
    /// Columns by letter, such as "%P %N %G"
    #[arg(short = 'o', long, allow_hyphen_values = true)]
    format: Option<String>,
    /// Columns by name, such as NodeList,Gres:30,GresUsed
    #[arg(short = 'O', long = "Format", value_name = "FORMAT")]
    named_format: Option<String>,
    /// Sort order, such as P,-m
    #[arg(short = 'S', long, value_name = "FIELDS", allow_hyphen_values = true)]
    sort: Option<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Omit the header
    #[arg(short = 'h', long)]
    noheader: bool,
    /// Repeat the report at this interval
    #[arg(short, long, value_name = "SECONDS")]
    iterate: Option<u32>,
    // No partition is hidden, and memory is always in megabytes.
    #[arg(short, long, hide = true, alias = "noconvert")]
    all: bool,
    #[command(flatten)]
    common: CommonArgs,
}

pub async fn run(args: Vec<String>) -> Result<(), Failure> {
    let mut args: SinfoArgs = args::parse("sinfo", args)?;
    if args.named_format.is_none()
        && !(args.by_node || args.summarize || args.list_reasons || args.long)
    {
        args.format = args.format.or_else(|| variable("SINFO_FORMAT"));
    }
    let order = args.sort.as_deref().map(|text| Order::parse(text, FIELDS)).transpose()?;
    let is_selected = args.node_filter()?;
    let context = Context::connect()?;
    let report = async || {
        let mut format = args.format()?;
        let cluster = Cluster::fetch(&context).await;
        let cluster = cluster.map_err(|error| load_error("slurm_load_partitions", &error))?;
        let mut groups = args.groups(&cluster, &is_selected, &format);
        if args.json {
            return Ok(super::json::nodes(&cluster, &groups));
        }
        if let Some(order) = &order {
            groups = order.sort(groups);
        }
        if args.format.is_none() && args.named_format.is_none() {
            format.widen('P', &groups, 0);
            format.widen('N', &groups, 1);
        }
        let has_date = (args.long || args.iterate.is_some()) && !args.noheader;
        let date = if has_date { date_line(now()) } else { String::new() };
        Ok(date + &format.render(&groups, !args.noheader))
    };
    args::repeat(args.iterate, report).await
}

impl SinfoArgs {
    fn format(&self) -> Result<Format<NodeGroup>, Failure> {
        let letters = match (&self.format, &self.named_format, self.long) {
            _ if self.json => {
                return Format::with_names("Partition,StateComplete,Gres", FIELDS, "node");
            }
            (Some(letters), ..) => letters,
            (None, Some(names), _) => return Format::with_names(names, FIELDS, "node"),
            _ if self.summarize => "%9P %.5a %.10l %.16F %N",
            (.., true) if self.by_node => "%9N %.6D %.9P %.11T %4c %.8z %.6m %.8d %.6w %.8f %20E",
            _ if self.by_node => "%9N %.6D %.9P %6t",
            (.., true) if self.list_reasons => "%20E %12U %19H %6t %N",
            _ if self.list_reasons => "%20E %9u %19H %N",
            (.., true) => "%9P %.5a %.10l %.10s %.4r %.8h %.10g %.6D %.11T %N",
            _ => "%9P %.5a %.10l %.6D %.6t %N",
        };
        Format::with_letters(letters, FIELDS, "node")
    }

    fn node_filter(&self) -> Result<impl Fn(&NodeInfo) -> bool + '_, Failure> {
        let names = self.nodes.as_deref().map(hostlist::expand).transpose();
        let names = names.map_err(|error| Failure::failed(error.to_string()))?;
        let names = names.map(BTreeSet::from_iter);
        let mut states = Vec::new();
        for name in &self.states {
            states.extend_from_slice(NodeState::parse(name).ok_or_else(|| {
                Failure::failed(format!(
                    "Bad state string: \"{name}\"\nvalid states: idle,mixed,allocated,drain,draining,drained,down"
                ))
            })?);
        }
        Ok(move |node: &NodeInfo| {
            let state = node.state();
            let is_named = |names: &BTreeSet<String>| {
                names.contains(&node.worker.name) || names.contains(&node.node.host_address())
            };
            names.as_ref().is_none_or(is_named)
                && (self.states.is_empty() || states.contains(&state))
                && !(self.list_reasons && state.takes_jobs())
                && if state == NodeState::Down { !self.responding } else { !self.dead }
        })
    }

    /// Puts the selected nodes into groups that have the same values in the fields of `format`.
    fn groups(
        &self,
        cluster: &Cluster,
        is_selected: impl Fn(&NodeInfo) -> bool,
        format: &Format<NodeGroup>,
    ) -> Vec<NodeGroup> {
        let by_partition = format.fields().any(|field| PARTITION.contains(field.letter));
        let separates =
            |letter| !TOTALS.contains(letter) && (self.exact || !MINIMUMS.contains(letter));
        let fields: Vec<_> = format.fields().filter(|field| separates(field.letter)).collect();
        let is_named =
            |it: &&Rc<QueueView>| self.partition.is_empty() || self.partition.contains(&it.name);
        // The key of a group starts with its position in the default order.
        let mut groups = BTreeMap::new();
        for (position, partition) in cluster.partitions.iter().filter(is_named).enumerate() {
            let group = |nodes| NodeGroup { partition: partition.clone(), nodes };
            let position = if by_partition || self.by_node { position } else { 0 };
            let nodes = cluster.nodes.iter().enumerate();
            let mut nodes =
                nodes.filter(|(_, it)| it.is_in(partition) && is_selected(it)).peekable();
            if nodes.peek().is_none() && by_partition && !self.by_node && !self.list_reasons {
                groups.insert((0, position, Vec::new()), (group(Vec::new()), BTreeSet::new()));
            }
            for (index, node) in nodes {
                let single = group(vec![node.clone()]);
                let values = fields.iter().map(|field| (field.value)(&single)).collect();
                let key = (if self.by_node { index } else { 0 }, position, values);
                groups.entry(key).or_insert((single, BTreeSet::new())).1.insert(index);
            }
        }
        let by_state = format.fields().any(|field| field.header() == "STATE");
        let mut groups = Vec::from_iter(groups);
        groups.order_by_key(|((index, position, _), (group, members))| {
            let state = group.nodes.first().filter(|_| by_state).map(|node| node.state());
            (*index, *position, std::cmp::Reverse(state), members.first().copied())
        });
        let complete = |(_, (group, members)): (_, (NodeGroup, BTreeSet<usize>))| NodeGroup {
            nodes: members.into_iter().map(|index| cluster.nodes[index].clone()).collect(),
            ..group
        };
        groups.into_iter().map(complete).collect()
    }
}
