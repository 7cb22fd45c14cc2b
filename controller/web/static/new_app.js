// Append a deploy's output as it arrives, and load the result when it ends.
"use strict";

{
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
        if (output.textContent.length > 2 * dataset.lengthMax) output.textContent = output.textContent.slice(-dataset.lengthMax);
        if (isAtEnd) output.scrollTo(0, output.scrollHeight);
        if (event.has_ended) {
          stop();
          location.reload();
        }
      },
    );
  }
}
