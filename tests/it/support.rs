//! The guarantees of `test_support` that other tests rely on.

use std::{
    fs,
    io::ErrorKind,
    net::{TcpListener, TcpStream, UdpSocket},
    time::Duration,
};

use test_support::{ports, wait::try_wait_until};
use tokio::net::TcpSocket;

use crate::lab::{DRIGS, Lab};

#[test]
fn a_reserved_port_refuses_connections_until_a_server_listens() {
    let address = ports::reserve();
    assert_eq!(TcpStream::connect(address).unwrap_err().kind(), ErrorKind::ConnectionRefused);
    let without_reuse = TcpSocket::new_v4().unwrap();
    assert_eq!(without_reuse.bind(address).unwrap_err().kind(), ErrorKind::AddrInUse);
    let _server = TcpListener::bind(address).unwrap();
    TcpStream::connect(address).unwrap();
}

#[test]
fn a_killed_controllers_ports_stay_reserved() {
    let mut lab = Lab::start(&["--workers", "0"]);
    lab.kill("controller-1");
    for flag in ["--listen", "--http"] {
        // `drigs lab` takes a port only if this succeeds.
        let claim = UdpSocket::bind(lab.flag("controller-1", flag));
        assert_eq!(claim.unwrap_err().kind(), ErrorKind::AddrInUse);
    }
}

#[test]
fn a_timeout_names_the_condition() {
    let error = try_wait_until("it is done", Duration::from_millis(20), || false).unwrap_err();
    assert_eq!(error.to_string(), "timed out after 20ms waiting until it is done");
}

#[test]
fn the_lab_runs_the_program_that_was_built_with_the_tests() {
    assert_eq!(fs::canonicalize(test_lab::program()).unwrap(), fs::canonicalize(DRIGS).unwrap());
}
