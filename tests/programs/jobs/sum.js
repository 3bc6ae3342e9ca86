// Answers /N with the sum of all N so far, which a worker thread keeps.
const { Worker, isMainThread, parentPort } = require("node:worker_threads");

if (isMainThread) {
  const worker = new Worker(__filename);
  require("node:http")
    .createServer({ keepAliveTimeout: 600000 }, (request, response) => {
      worker.once("message", (sum) => response.end(String(sum)));
      worker.postMessage(Number(request.url.slice(1)));
    })
    .listen(8000);
} else {
  let sum = 0;
  parentPort.on("message", (n) => setTimeout(() => parentPort.postMessage((sum += n)), 2));
}
