// The page is complete without this script. It adds the filter, the age warning and reloading.
"use strict";
const filter = document.getElementById("filter");
const stale = document.getElementById("stale");

function narrow() {
  const words = filter.value.toLowerCase().split(/\s+/);
  for (const group of document.querySelectorAll(".group")) {
    const jobs = [...group.querySelectorAll(".job")];
    for (const job of jobs) {
      const text = job.textContent.toLowerCase();
      job.hidden = !words.every((word) => text.includes(word));
    }
    const shown = jobs.filter((job) => !job.hidden).length;
    group.hidden = !shown;
    group.querySelector("h2 span").textContent = shown < jobs.length ? `${shown} of ${jobs.length}` : shown;
  }
  document.getElementById("nothing").hidden = !!document.querySelector(".group:not([hidden])");
}

function showAge() {
  const minutes = Math.floor((Date.now() / 1000 - stale.dataset.at) / 60);
  const age = minutes < 120 ? `${minutes} minutes` : `${Math.floor(minutes / 60)} hours`;
  stale.hidden = minutes < 2;
  stale.textContent = `This page is ${age} old. Its ages and losses were true then.`;
}

if (filter) {
  filter.hidden = false;
  filter.addEventListener("input", narrow);
}
showAge();
document.addEventListener("visibilitychange", showAge);
setInterval(() => {
  showAge();
  const inUse = filter?.value || document.querySelector("details[open]");
  if (location.protocol.startsWith("http") && !document.hidden && !inUse) location.reload();
}, 30000);
