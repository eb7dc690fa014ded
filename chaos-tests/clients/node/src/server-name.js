// Lets the client connect to IP addresses with TLS, as docs/guides/tls.md advises.
//
// grpc-js passes every host as the TLS server name, and Node.js rejects an IP address there. Without
// a server name, Node.js still verifies that the certificate contains the address.

import { isIP } from 'node:net';
import tls from 'node:tls';

const { connect } = tls;

/**
 * @param {tls.ConnectionOptions} options
 * @param {() => void} [onConnect]
 * @returns {tls.TLSSocket}
 */
function connectWithoutIpServerName(options, onConnect) {
  return connect(isIP(options.servername ?? '') ? { ...options, servername: undefined } : options, onConnect);
}

Object.assign(tls, { connect: connectWithoutIpServerName });
