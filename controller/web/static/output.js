// Append the output of `ui.output` as it arrives, and load the result when it ends.
"use strict";

{
  const LENGTH_MAX = 200000;
  const output = document.getElementById("output");
  output?.scrollTo(0, output.scrollHeight);
  if (output?.dataset.stream) {
    const { dataset } = output;
    const stop = dashboard.stream(
      () => `${dataset.stream}?position=${dataset.position}`,
      (event) => {
        const isAtEnd = output.scrollHeight - output.scrollTop - output.clientHeight < 40;
        dataset.position = event.position;
        if (event.text) output.append(event.text);
        if (output.textContent.length > 2 * LENGTH_MAX) output.textContent = output.textContent.slice(-LENGTH_MAX);
        if (isAtEnd) output.scrollTo(0, output.scrollHeight);
        if (event.has_ended) {
          stop();
          location.reload();
        }
      },
    );
  }
}
