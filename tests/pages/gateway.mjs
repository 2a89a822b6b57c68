// A gateway between the browser and `obelysk serve`, with which a test delays, breaks or changes the server's responses.
import { once } from "node:events";
import { createServer, request as forward } from "node:http";
import { buffer, text } from "node:stream/consumers";

export class Gateway {
  /** The server's port, which changes when it restarts. */
  port;
  /** The body of each request for an answer. */
  chats = [];
  /** Functions that each send the next answer, given the response and the true stream's events. */
  faults = [];
  /** While this is set, it handles the requests for proofs, given the response. */
  onProof;

  /** Listens until the end of the test, and returns the URL. */
  async listen(context) {
    const server = createServer((request, response) => this.#handle(request, response).catch(() => response.destroy()));
    await once(server.listen(0, "127.0.0.1"), "listening");
    context.after(() => server.close().closeAllConnections());
    return `http://127.0.0.1:${server.address().port}`;
  }

  async #handle(request, response) {
    const { method, url: path, headers } = request;
    const body = await buffer(request);
    if (this.onProof && path.startsWith("/v1/proofs")) return this.onProof(response);
    const isChat = path.startsWith("/v1/chat/completions");
    if (isChat) this.chats.push(JSON.parse(body));
    const fault = isChat && this.faults.shift();
    const sent = forward({ host: "127.0.0.1", port: this.port, method, path, headers, agent: false }).end(body);
    const [reply] = await once(sent, "response");
    sent.on("error", () => response.destroy());
    response.writeHead(reply.statusCode, reply.headers);
    if (fault) fault(response, (await text(reply)).split(/(?<=\n\n)/));
    else reply.on("error", () => response.destroy()).pipe(response);
  }
}
